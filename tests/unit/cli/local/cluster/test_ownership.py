"""Commands delete and overwrite only what Lictor created."""

import json
import shutil
import socket
from pathlib import Path

import pytest

from cli.commands.local.chaos import _save_artifacts
from cli.local.cluster.layout import Layout, Plan, write_plan
from cli.local.cluster.supervisor import Supervisor
from cli.local.cluster.user_config import adopt
from cli.main import main
from node.config.file import load_config
from node.config.state_ownership import open_data_dir
from tests.support.ports import cluster_offset

OWN = {"data/shop.db", "tls/site.key", "logs/app.log", "run/nginx.pid"}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def create(*names):
    for path in map(Path, names):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("mine")


def start(layout):
    Supervisor(layout, program=["true"]).start(["server-1"])


def left_after_removal(directory="."):
    assert main(["cluster", "down", "-remove", "-dir", directory]) == 0
    return {str(path) for path in Path().rglob("*") if path.is_file()}


@pytest.mark.parametrize("was_started", [False, True])
def test_a_handwritten_cluster_keeps_its_files(was_started):
    own = OWN | {"logs/server-1.log", "data/server-1/notes"}
    create(*own)
    Path("cluster.toml").write_text(Plan(1, 0, cluster_offset(1, 0)).toml().partition("\n")[2])
    if was_started:
        start(Layout(Path()))
    assert left_after_removal() == own | {"cluster.toml"}


def test_files_that_are_added_to_a_clusters_folders_stay():
    write_plan(Layout(Path()), Plan(1, 0, cluster_offset(1, 0)))
    start(Layout(Path()))
    create(*OWN, "data/server-1/journal")
    assert left_after_removal() == OWN


def test_a_generated_cluster_of_0_6_is_removed():
    Path("cluster.toml").write_text(Plan(1, 0).toml())
    create(*OWN, "data/server-1/journal", "tls/ca.pem", "logs/server-1.log")
    assert left_after_removal() == OWN


def test_a_cluster_that_0_6_started_from_a_file_is_removed(tmp_path):
    Path("mesh.toml").write_text(Plan(1, 0).toml())
    record = {"config": str(tmp_path / "mesh.toml"), "created": [str(tmp_path / "data/server-1")]}
    Path("cluster.json").write_text(json.dumps(record))
    create(*OWN, "data/server-1/journal", "tls/ca.pem", "logs/server-1.log")
    assert left_after_removal() == OWN | {"mesh.toml", "tls/ca.pem"}


def test_removing_a_copy_of_a_project_keeps_the_original():
    create("a/cluster.toml")
    Path("a/cluster.toml").write_text(Plan(1, 0).toml())
    adopt(Layout(Path("a/lictor-data")), Path("a/cluster.toml"))
    create("a/data/server-1/journal")
    shutil.copytree("a", "b")
    assert "a/data/server-1/journal" in left_after_removal("b/lictor-data")


@pytest.mark.parametrize(
    ("file", "command"), [("federation.key", "cluster up -datacenters 2 -dir ."), ("report.txt", "chaos run -out .")]
)
def test_a_users_file_is_not_overwritten(file, command, capsys):
    create(file)
    assert main(command.split()) == 1
    assert f"{file} exists" in capsys.readouterr().err
    assert Path(file).read_text() == "mine"


def test_the_logs_of_a_failed_chaos_run_replace_nothing():
    create("cluster/main.tf", "scratch/server-1.log")
    _save_artifacts(Path("scratch"), Path("cluster"))
    assert Path("cluster/main.tf").exists()
    assert Path("cluster-2/server-1.log").exists()


@pytest.mark.parametrize("is_from_0_9", [False, True])
def test_the_data_of_an_agent_is_removed_unless_an_older_release_has_created_it(is_from_0_9, capsys):
    file = Path("cluster.toml")
    file.write_text(Plan(1, 0, cluster_offset(1, 0)).toml().partition("\n")[2].replace('"data"', '"lictor-data"'))
    config = load_config(file)
    if is_from_0_9:
        create("lictor-data/server-1/lock")
    open_data_dir(config, config.node("server-1")).close()
    create("lictor-data/server-1/journal")
    assert ("lictor-data/server-1/journal" in left_after_removal("lictor-data")) == is_from_0_9
    output = capsys.readouterr()
    assert ("This data was kept" in output.err, "its data removed" in output.out) == (is_from_0_9, not is_from_0_9)


@pytest.mark.parametrize("has_run", [False, True])
def test_a_start_that_finds_a_port_taken_keeps_the_data_of_earlier_runs(has_run):
    layout, plan = Layout(Path("one")), Plan(1, 0, cluster_offset(1, 0))
    if has_run:
        write_plan(layout, plan)
        start(layout)
        create("one/data/server-1/journal")
        layout.config.unlink()
    with socket.create_server(("127.0.0.1", plan.ports()["server-1"]["http_port"])):
        assert main(f"cluster up -dir one -servers 1 -clients 0 -port-offset {plan.port_offset}".split()) == 1
    assert not layout.config.exists()
    assert Path("one").exists() == Path("one/data/server-1/journal").exists() == has_run


def test_the_advice_to_remove_a_cluster_names_its_directory(capsys):
    write_plan(Layout(Path("my copy")), Plan(1, 0, cluster_offset(1, 0)))
    assert main(["cluster", "up", "-dir", "my copy", "-ipv6"]) == 2
    assert "lictor cluster down -remove -dir 'my copy'" in capsys.readouterr().err


@pytest.mark.parametrize("has_data", [False, True])
def test_a_file_whose_ports_are_taken_may_get_others_until_it_has_data(has_data, capsys):
    plan = Plan(1, 0, cluster_offset(1, 0))
    port = plan.ports()["server-1"]["http_port"]
    Path("mesh.toml").write_text(plan.toml().partition("\n")[2])
    layout, command = Layout(Path("copy")), ["cluster", "up", "-config", "mesh.toml", "-dir", "copy"]
    with socket.create_server(("127.0.0.1", port)), socket.create_server(("127.0.0.1", port + 1)):
        assert main(command) == 1
        assert "use -port-offset auto" in capsys.readouterr().err
        if has_data:
            create(layout.load().nodes["server-1"].data_dir / "journal")
        assert main([*command, "-port-offset", "1"]) == (2 if has_data else 1)
    assert layout.placement.port_offset == (0 if has_data else 1)


def test_a_retry_with_other_ports_still_removes_only_what_the_cluster_has_created():
    plan = Plan(1, 0, cluster_offset(1, 0))
    port = plan.ports()["server-1"]["http_port"]
    settings = '[cluster]\nacl_enabled = true\nacl_token_file = "root.token"\n'
    Path("mesh.toml").write_text(settings + plan.section("server-1"))
    command = ["cluster", "up", "-config", "mesh.toml", "-dir", "copy"]
    with socket.create_server(("127.0.0.1", port)), socket.create_server(("127.0.0.1", port + 1)):
        assert main(command) == 1
        assert Path("root.token").exists()
        assert main([*command, "-port-offset", "70000"]) == 2
        assert main([*command, "-port-offset", "1"]) == 1
    assert main(["cluster", "down", "-remove", "-dir", "copy"]) == 0
    assert [path.name for path in Path().iterdir()] == ["mesh.toml"]


def test_the_advice_to_start_a_host_names_its_directory(capsys):
    write_plan(Layout(Path("my copy")), Plan(1, 0, cluster_offset(1, 0)))
    assert main(["cluster", "kill", "-dir", "my copy", "-host", "server-1"]) == 1
    assert "lictor cluster start -host server-1 -dir 'my copy'" in capsys.readouterr().err


def test_the_logs_of_a_failed_chaos_run_omit_the_saved_file_with_the_apps_variables():
    layout = Layout(Path("scratch"))
    create(layout.saved_config, layout.log("server-1"))
    _save_artifacts(layout.directory, Path("out"))
    assert [path.name for path in Path("out").rglob("*") if path.is_file()] == ["server-1.log"]
