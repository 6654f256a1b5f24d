"""A local cluster survives Ctrl-C, two terminals, typos, and folders that are deleted, moved or copied.

Where a command prints advice, the test runs the advised command as it was printed.
"""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from contextlib import contextmanager

import psutil
import pytest

from cli.api.other_clusters import marked_processes
from cli.local.cluster.layout import Layout, Plan
from node.host.installation import LICTOR
from tests.support.nodes.project import Project, project_in
from tests.support.nodes.released import V0_12, released
from tests.support.ports import cluster_offset
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow

UP = "cluster up -config cluster.toml"
WORKER = "[services.worker]\ncommand = \"sh -c 'echo started >> starts; exec sleep 600'\"\n"
WAITING = '[services.db]\ncommand = "sleep 600"\nready = "sh -c \'touch asked; test -e go\'"\n'


@pytest.fixture
def project(tmp_path):
    with project_in(tmp_path / "shop") as project:
        yield project
    assert not processes_below(tmp_path)


def processes_below(directory):
    return sorted(pid_file.stem for _, pid_file in marked_processes() if pid_file.is_relative_to(directory))


def write(project, more="", *, clients=0, cluster=""):
    nodes = Plan(1, clients, cluster_offset(1, clients)).toml()
    text = f"[cluster]\nfault_injection = true\n{cluster}\n{nodes[nodes.index('[nodes.') :]}{more}"
    (project.directory / "cluster.toml").write_text(text)


def edit(file, old, new):
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new))


def follow(project, done, code=0):
    """Run the last command that a command has advised."""
    command = re.findall(r": lictor (cluster .*)", done.stderr)[-1]
    return project.run(*shlex.split(command), code=code)


def pids(project):
    return {name: row["pid"] for name, row in project.status().items()}


def color(project):
    return project.run("kv get -http-addr server-1 color").stdout.strip()


@contextmanager
def background(project, command, **options):
    """Run a command as a terminal's job, with its output in the file ``job.output``."""
    output = project.directory.parent / f"job-{os.urandom(4).hex()}.log"
    with output.open("w") as file:
        streams = {"stdout": file, "stderr": file} | options
        job = subprocess.Popen([*LICTOR, *command.split()], cwd=project.directory, start_new_session=True, **streams)
    job.output = output
    with job:
        try:
            yield job
        finally:
            job.terminate()


def await_text(job, text):
    wait_until(lambda: text in job.output.read_text(), explain=job.output.read_text)


def press_ctrl_c(job):
    os.killpg(job.pid, signal.SIGINT)
    assert job.wait(PATIENCE_S) == 130
    assert "run this command again" in job.output.read_text()


def run_released(project, command):
    environment = os.environ | {"PYTHONPATH": str(released(V0_12))}
    arguments = [sys.executable, "-P", "-m", "cli", *command.split()]
    subprocess.run(arguments, cwd=project.directory, env=environment, check=True, capture_output=True)


# -- apps -----------------------------------------------------------------------------------------------------------


def test_apps_and_ready_commands_know_their_agent(project, monkeypatch):
    monkeypatch.delenv("CONSUL_HTTP_ADDR", raising=False)
    app = """
[services.{name}]
command = "sh -c 'env > {name}-{{meta.n}}.app; exec sleep 600'"
ready = "sh -c 'env > {name}-{{meta.n}}.ready'"
meta = {{ n = "{{replica}}" }}
"""

    def variable(file, name="CONSUL_HTTP_ADDR"):
        return re.findall(f"^{name}=(.*)", (project.directory / file).read_text(), re.MULTILINE)

    chosen = app.format(name="chosen") + 'env = { CONSUL_HTTP_ADDR = "" }'
    write(project, app.format(name="api") + "replicas = 2" + chosen, clients=2)
    project.run(UP)
    status = project.status()
    for number in (1, 2):
        assert (
            variable(f"api-{number}.app") == variable(f"api-{number}.ready") == [status[f"client-{number}"]["http"]]
        )
    assert not variable("api-1.app", "LICTOR_HTTP_ADDR")
    assert variable("api-1.app", "LICTOR_APP_AGENT") == variable("api-1.app")
    assert variable("chosen-1.app") == [""]

    monkeypatch.setenv("CONSUL_HTTP_ADDR", status["server-1"]["http"])
    project.run("cluster restart api-1")
    assert variable("api-1.app") == [status["server-1"]["http"]]
    assert not variable("api-1.app", "LICTOR_APP_AGENT")


def test_a_service_that_an_app_adds_gets_its_own_agent(project, monkeypatch):
    monkeypatch.delenv("CONSUL_HTTP_ADDR", raising=False)
    job = WAITING.replace("db", "job").replace("touch asked; test -e go", "env > job.env")
    (project.directory / "job.toml").write_text(job + 'node = "client-1"')
    add = f"{shlex.join(LICTOR)} cluster add job.toml"
    (project.directory / "app.sh").write_text(f"{add} && touch go; exec sleep 600")
    write(project, WAITING.replace("sleep 600", "sh app.sh") + 'node = "server-1"', clients=1)
    project.run(UP)
    variables = (project.directory / "job.env").read_text().splitlines()
    assert f"CONSUL_HTTP_ADDR={project.status()['client-1']['http']}" in variables


# -- Ctrl-C, and two terminals --------------------------------------------------------------------------------------


def test_a_repeated_up_finishes_the_start_of_nodes_and_services(project):
    write(project, WAITING + WORKER)
    layout = Layout(project.directory / "lictor-data")
    with background(project, UP) as first:
        wait_until(layout.processes)
        server = psutil.Process(json.loads(layout.pid("server-1").read_text())["pid"])
        press_ctrl_c(first)
    with background(project, UP) as second:
        wait_until((project.directory / "asked").exists, explain=second.output.read_text)
        assert "server-1 is ready" in second.output.read_text()
        press_ctrl_c(second)
    (project.directory / "asked").unlink()
    with background(project, UP) as third:
        wait_until((project.directory / "asked").exists, explain=third.output.read_text)
        assert not (project.directory / "starts").exists()
        (project.directory / "go").touch()
        assert third.wait(PATIENCE_S) == 0
    assert pids(project)["server-1"] == server.pid
    assert (project.directory / "starts").read_text() == "started\n"


def test_a_repeated_up_does_not_wait_for_a_failed_service(project):
    write(project, f'{WAITING}ready_timeout = "4s"\n{WORKER}')
    assert re.search("db-1 .* after 4 s", project.run(UP, code=1).stderr)  # at whichever step it has reached
    assert "worker-1 is ready" in project.run(UP).stdout


def test_a_repeated_up_finishes_the_start_of_datacenters(project):
    up = "cluster up -datacenters 2 -servers 1 -clients 0 -port-offset auto"
    with background(project, up) as first:
        await_text(first, "Starting")
        press_ctrl_c(first)
    assert project.run(up).stdout.count("server-1 is ready") == 2

    edit(project.directory / "lictor-data/dc2/cluster.toml", "http_port", "htp_port")
    assert "last start" in project.run("cluster status").stderr
    assert "htp_port" in project.run("cluster up", code=1).stderr


def test_a_repeated_up_finishes_a_removal(project):
    (project.directory / "cluster.toml").write_text(WORKER + "replicas = 2")
    project.run(UP, "-servers 1 -clients 2 -port-offset auto")
    layout = Layout(project.directory / "lictor-data")
    with background(project, "cluster up -clients 1") as first:
        wait_until(lambda: "client-2" not in layout.started_nodes)
        press_ctrl_c(first)
    project.run("cluster up -clients 1")
    assert "client-2" not in project.run("catalog nodes -http-addr server-1").stdout
    assert {row["node"] for row in project.status().values() if row.get("service") == "worker"} == {"client-1"}
    assert project.status()["worker-2"]["state"] == "running"
    assert "already running" in project.run("cluster up -clients 1").stdout


def test_a_second_up_or_add_waits_but_other_commands_do_not(project):
    write(project, WAITING + WORKER, clients=1)
    (project.directory / "cache.toml").write_text("[services.cache]")
    with background(project, UP) as first:
        wait_until((project.directory / "asked").exists, explain=first.output.read_text)
        with background(project, UP) as second, background(project, "cluster add cache.toml") as add:
            await_text(second, f"Waiting for another command (pid {first.pid})")
            await_text(add, f"Waiting for another command (pid {first.pid})")
            project.run("cluster start worker")
            (project.directory / "go").touch()
            assert [job.wait(PATIENCE_S) for job in (first, second, add)] == [0, 0, 0]
    assert (project.directory / "starts").read_text() == "started\n"
    assert project.status()["cache-1"]["state"] == "running"


@pytest.mark.parametrize("script", ["{add}", "({add} &)"], ids=["child", "daemon"])
def test_an_app_can_run_add_and_up_while_up_waits_for_it(project, script):
    lictor = shlex.join(LICTOR)
    add = f"{lictor} cluster add cache.toml && {lictor} cluster up && touch go"
    (project.directory / "cache.toml").write_text("[services.cache]")
    (project.directory / "app.sh").write_text(script.format(add=add) + "; exec sleep 600")
    write(project, WAITING.replace("sleep 600", "sh app.sh"))
    project.run(UP)
    assert project.status()["cache-1"]["state"] == "running"


def test_an_add_that_waits_for_its_service_holds_up_no_other_add(project):
    write(project)
    project.run(UP)
    (project.directory / "db.toml").write_text(WAITING + WORKER)
    (project.directory / "cache.toml").write_text("[services.cache]\ncommand = \"sh -c 'touch go; exec sleep 600'\"")
    with background(project, "cluster add db.toml") as first:
        wait_until((project.directory / "asked").exists, explain=first.output.read_text)
        with background(project, "cluster add db.toml") as repeated:
            project.run("cluster add cache.toml")
            assert [job.wait(PATIENCE_S) for job in (first, repeated)] == [0, 0]
    assert (project.directory / "starts").read_text() == "started\n"
    assert {project.status()[name]["state"] for name in ("db-1", "worker-1", "cache-1")} == {"running"}


def test_a_failed_add_keeps_what_was_added_meanwhile(project):
    write(project)
    project.run(UP)
    (project.directory / "db.toml").write_text(WAITING)
    (project.directory / "cache.toml").write_text("[services.cache]")
    with background(project, "cluster add db.toml") as first:
        wait_until((project.directory / "asked").exists, explain=first.output.read_text)
        project.run("cluster add cache.toml")
        project.run("cluster kill db")
        assert first.wait(PATIENCE_S) == 1
    record = Layout(project.directory / "lictor-data").record
    assert [item.service for item in record.workloads] == list(record.placement.added_services) == ["cache"]


@pytest.mark.parametrize("caller", ["app", "ready"])
def test_an_up_does_not_wait_for_the_added_service_that_runs_it(project, caller):
    write(project)
    project.run(UP)
    up = f"{shlex.join(LICTOR)} cluster up"
    (project.directory / "app.sh").write_text(f"({up} && touch go &); exec sleep 600")
    (project.directory / "ready.sh").write_text(f"mkdir once && {up}")
    tables = {
        "app": WAITING.replace("sleep 600", "sh app.sh"),
        "ready": WAITING.replace("touch asked; test -e go", "sh ready.sh"),
    }
    (project.directory / "db.toml").write_text(tables[caller])
    project.run("cluster add db.toml")


# -- chaos run ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("first", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, -signal.SIGTERM), (signal.SIGHUP, -signal.SIGHUP)]
)
def test_chaos_run_cleans_up_at_the_first_signal_and_discards_the_others(project, tmp_path, first, code):
    (scratch := tmp_path / "scratch").mkdir()
    command = "chaos run -minutes 5 -servers 1 -clients 1 -faults pause -discard"
    with background(project, command, env=os.environ | {"TMPDIR": str(scratch)}) as run:
        await_text(run, " s  pause")
        run.send_signal(first)
        await_text(run, f"Stopping at {first.name}")
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            run.send_signal(number)
        assert run.wait(PATIENCE_S) == code
    assert run.output.read_text().count("Stopping") == 1
    assert not processes_below(scratch)
    assert not list(scratch.iterdir())


def test_chaos_run_cleans_up_after_its_terminal_has_closed(project, tmp_path):
    (scratch := tmp_path / "scratch").mkdir()
    window, terminal = os.openpty()
    options = {"env": os.environ | {"TMPDIR": str(scratch)}, "stdout": terminal, "stderr": terminal}
    with background(project, "chaos run -minutes 5 -servers 1 -faults pause", **options) as run:
        os.close(terminal)
        wait_until(lambda: processes_below(scratch))  # during the start
        os.close(window)
        run.send_signal(signal.SIGHUP)
        assert run.wait(PATIENCE_S) == -signal.SIGHUP
    assert not processes_below(scratch)
    assert not list(scratch.iterdir())


def test_chaos_run_undoes_its_fault_in_the_users_cluster(project):
    write(project, WORKER + 'shared_proxy = true\n[services.web]\nupstreams = ["worker"]')
    project.run(UP)
    with background(project, "chaos run -dir lictor-data -minutes 5 -clients 1 -faults kill-host") as run:
        await_text(run, " s  kill-host")
        run.terminate()
        assert run.wait(PATIENCE_S) == -signal.SIGTERM
    assert {row["state"] for row in project.status().values()} == {"running"}
    with open(f"/proc/{pids(project)['worker-1']}/status") as file:
        ignored = int(re.search(r"SigIgn:\s*(\w+)", file.read())[1], 16)
    assert not ignored & 1 << (signal.SIGTERM - 1)


# -- other folders --------------------------------------------------------------------------------------------------


def test_a_subfolder_names_the_parents_cluster_and_does_not_split_it(project):
    write(project, WORKER)
    project.run(UP)
    before = pids(project)
    (project.directory / "src").mkdir()
    subfolder = Project(project.directory / "src")
    flag = re.search(r"add: (.*)", subfolder.run("cluster down", code=1).stderr)[1]
    assert "worker-1" in subfolder.run("cluster status", flag).stdout

    up = "cluster up -config ../cluster.toml"
    refused = subfolder.run(up, code=1)
    subfolder.run(up, re.search(r"Repeat the command with (.*), or", refused.stderr)[1])
    assert pids(project) == before

    follow(subfolder, refused)
    subfolder.run(up)
    assert "worker-1" in follow(project, project.run("cluster status", code=1)).stdout
    follow(project, project.run("cluster up", code=1))
    assert not processes_below(project.directory)
    project.run("cluster up")


def test_two_records_that_both_run_services_are_stopped_together(project):
    write(project)
    project.run(UP)
    with project_in(project.directory / "src") as subfolder:
        subfolder.run("cluster up -config ../cluster.toml")
        for folder, name in ((project, "api"), (subfolder, "web")):
            (folder.directory / "more.toml").write_text(f"[services.{name}]")
            folder.run("cluster add more.toml")
        follow(subfolder, subfolder.run("cluster up", code=1))
        assert not processes_below(project.directory)
        subfolder.run("cluster up")


@pytest.mark.parametrize("data_dir", ["", "state"])
def test_a_copy_leaves_the_original_alone_and_can_run_on_its_own(project, tmp_path, data_dir):
    write(project, WORKER, cluster=f'data_dir = "{data_dir}"' if data_dir else "")
    project.run(UP)
    project.run("kv put -http-addr server-1 color blue")
    before = pids(project)
    shutil.copytree(project.directory, tmp_path / "copy")
    with project_in(tmp_path / "copy") as copy:
        copy.run("cluster down")
        refused = copy.run("cluster kill server-1 worker-1", code=1)
        assert "in use (held by server-1 of" in follow(copy, refused, code=1).stderr
        copy.run("cluster down")
        assert pids(project) == before

        project.run("kv put -http-addr server-1 color red")
        project.run("cluster down")
        follow(copy, refused)
        assert color(copy) == "blue"
        assert (copy.directory / "starts").read_text() == "started\n" * 2


def test_a_copy_neither_stops_nor_removes_data_at_an_absolute_path(project, tmp_path):
    write(project, cluster=f'data_dir = "{tmp_path / "state"}"')
    project.run(UP)
    project.run("kv put -http-addr server-1 color blue")
    before = pids(project)
    for name in ("copy", "other"):
        shutil.copytree(project.directory, tmp_path / name)
    Project(tmp_path / "other").run("cluster down -remove")
    assert pids(project) == before
    with project_in(tmp_path / "copy") as copy:
        refused = copy.run(UP, code=1)
        assert pids(project) == before
        follow(copy, refused)
        copy.run(UP)
        assert color(copy) == "blue"


def test_a_copy_of_the_file_does_not_stop_a_node_that_was_started_by_hand(project, tmp_path):
    write(project, cluster=f'data_dir = "{tmp_path / "state"}"')
    with background(project, "agent -config cluster.toml -node server-1") as agent:
        wait_until(lambda: project.run("cluster wait", code=None).returncode == 0)
        (tmp_path / "copy").mkdir()
        shutil.copy(project.directory / "cluster.toml", tmp_path / "copy")
        for command in ("cluster kill server-1", "cluster down", "cluster down -remove", UP):
            refused = Project(tmp_path / "copy").run(command, code=1)
            assert str(project.directory / "cluster.toml") in refused.stderr
        assert agent.poll() is None
        project.run("cluster down")
        assert agent.wait(PATIENCE_S) == 0


def test_a_copy_of_a_generated_cluster_has_no_processes(project, tmp_path):
    project.run("cluster up -servers 1 -clients 0 -port-offset auto")
    before = pids(project)
    shutil.copytree(project.directory, tmp_path / "copy")
    copy = Project(tmp_path / "copy")
    assert "not running" in copy.run("cluster kill server-1", code=1).stderr
    copy.run("cluster down -remove")
    assert pids(project) == before


def test_a_moved_project_keeps_its_data_and_its_added_services(project, tmp_path):
    write(project)
    (project.directory / "worker.toml").write_text(WORKER)
    project.run(UP)
    project.run("cluster add worker.toml")
    project.run("kv put -http-addr server-1 color blue")
    project.directory = project.directory.rename(tmp_path / "store")

    still_running = follow(project, project.run("cluster up", code=1), code=1)
    follow(project, still_running)
    assert not processes_below(tmp_path)
    follow(project, project.run("cluster status", code=1))
    assert color(project) == "blue"
    assert (project.directory / "starts").read_text() == "started\n" * 2
    assert not (tmp_path / "shop").exists()


def test_a_directory_under_a_second_path_is_no_other_record(project, tmp_path):
    write(project, WORKER)
    project.run(UP)
    before = pids(project)
    project.directory.rename(tmp_path / "store")
    project.directory.symlink_to("store")
    project.run("cluster up")
    assert pids(project) == before


def test_a_deleted_directory_is_not_created_again(project):
    up = "cluster up -servers 1 -clients 1 -port-offset auto"
    project.run(up)
    address = project.status()["client-1"]["http"]
    shutil.rmtree(project.directory / "lictor-data")
    assert "was deleted" in project.run("services register -name web -http-addr", address, code=1).stderr
    follow(project, project.run(up, code=1))
    assert not list(project.directory.iterdir())
    project.run(up)


# -- edits ----------------------------------------------------------------------------------------------------------


def test_with_a_typo_commands_warn_or_refuse(project):
    write(project, WORKER, clients=1)
    (project.directory / "cache.toml").write_text("[services.cache]")
    project.run(UP)
    project.run("cluster partition client-1")
    before = pids(project)
    edit(project.directory / "cluster.toml", "command", "comand")
    for command in ("up", "up -config cluster.toml", "add cache.toml", "start worker", "restart server-1"):
        refused = project.run("cluster", command, code=1)
        assert "comand" in refused.stderr
        assert "last start" not in refused.stderr
    assert pids(project) == before
    for command in ("status", "logs worker-1", "heal", "wait", "pause worker", "resume", "kill worker", "down"):
        warnings = project.run("cluster", command).stderr
        assert warnings.count("comand") == warnings.count("as it was at the last start") == 1


def test_a_typo_does_not_hide_nodes_that_were_started_by_hand(project):
    write(project)
    with background(project, "agent -config cluster.toml -node server-1") as agent:
        wait_until(lambda: project.run("cluster wait", code=None).returncode == 0)
        project.run("cluster up")
        edit(project.directory / "cluster.toml", "http_port", "htp_port")
        assert "last start" in project.run("cluster down").stderr
        assert agent.wait(PATIENCE_S) == 0
    assert "htp_port" in project.run("cluster up", code=1).stderr
    assert not (project.directory / "lictor-data/cluster.toml").exists()


def test_an_edit_of_data_dir_creates_no_second_ca(project):
    write(project, WORKER, clients=1)
    file = project.directory / "cluster.toml"
    project.run(UP)
    edit(file, "[cluster]", '[cluster]\ndata_dir = "state"')
    before = pids(project)
    assert "undo that" in project.run(UP, code=1).stderr
    assert "undo that" in project.run("cluster restart client-1", code=1).stderr
    assert pids(project) == before
    project.run("cluster restart worker")
    assert not (project.directory / "state").exists()

    edit(file, 'data_dir = "state"', "")
    project.run("cluster restart client-1")

    edit(file, "[cluster]", '[cluster]\ndata_dir = "state"')
    follow(project, project.run(UP, code=1))
    project.run(UP)
    assert (project.directory / "state/tls/ca.pem").exists()


# -- directories of 0.12.0 ------------------------------------------------------------------------------------------


def test_a_directory_of_0_12_works_without_a_restart_and_its_copy_is_recognized(project, tmp_path):
    write(project, WORKER)
    run_released(project, UP)
    project.run("kv put -http-addr server-1 color blue")
    before = pids(project)
    assert all(before.values())
    shutil.copytree(project.directory, tmp_path / "copy")
    with project_in(tmp_path / "copy") as copy:
        refused = copy.run("cluster stop server-1", code=1)
        copy.run("cluster down")
        project.run(UP)
        assert pids(project) == before

        run_released(project, "cluster down")
        follow(copy, refused)
        assert color(copy) == "blue"


def test_apps_do_not_inherit_the_shells_other_cluster(project, monkeypatch):
    write(project, "[services.app]\ncommand = \"sh -c 'env > app.env; exec sleep 600'\"\n")
    monkeypatch.setenv("LICTOR_CLUSTER_DIR", "other")
    project.run(UP, "-dir lictor-data")
    assert "LICTOR_CLUSTER_DIR" not in (project.directory / "app.env").read_text()
    monkeypatch.setenv("LICTOR_CLUSTER_DIR", "lictor-data")
    project.run("cluster restart app")
    assert f"LICTOR_CLUSTER_DIR={project.directory / 'lictor-data'}\n" in (project.directory / "app.env").read_text()


def test_a_crashed_worker_is_critical_until_it_starts_again(project):
    worker = "[services.worker]\ncommand = \"sh -c 'until [ -e crash ]; do sleep 0.1; done; exit 3'\"\n"
    later = '[services.later]\ncommand = "sleep 600"\nready = ["sh", "ready.sh"]\n'
    write(project, worker + later)
    waits = f"until {shlex.join(LICTOR)} cluster status | grep 'worker-1.*dead'; do sleep 0.1; done"
    (project.directory / "ready.sh").write_text(f"touch crash; {waits}")
    assert "the cluster is up, but worker-1 failed" in project.run(UP, code=1).stderr
    assert "exited with status 3" in project.run("status -strict -http-addr server-1", code=None).stdout
    (project.directory / "crash").unlink()
    project.run("cluster start worker")
    assert project.status()["worker-1"]["health"] == "passing"
    project.run("cluster stop worker")
    assert project.status()["worker-1"]["health"] != "critical"


def test_a_broken_edit_never_replaces_the_last_good_replica(project):
    api = '[services.api]\ncommand = "sleep 600"\nreplicas = 2\nready = "true"\nready_timeout = "60s"\n'
    write(project, api)
    project.run(UP)
    before = pids(project)
    file = project.directory / "cluster.toml"
    edit(file, '"true"\nready_timeout = "60s"', '"false"\nready_timeout = "5s"')
    for _ in range(2):
        assert "api-1 " in project.run(UP, code=1).stderr
        assert pids(project)["api-2"] == before["api-2"]
    edit(file, '"false"\nready_timeout = "5s"', '"echo"\nready_timeout = "60s"')
    project.run(UP)
    assert pids(project)["api-2"] not in (0, before["api-2"])


def test_a_stopped_sidecars_port_is_held_at_the_other_nodes_too(project):
    write(project, '[services.web]\nupstreams = ["api"]\nnode = "client-1"\n', clients=1)
    project.run(UP)
    held = project.status()["web-1"]["upstreams"]["api"]
    project.run("cluster stop web")
    project.run("services register -http-addr server-1 -name job")
    job = project.run("connect -http-addr server-1 -service-id job -upstreams db -- printenv DB_ADDR")
    assert "127.0.0.1:" in job.stdout
    assert held not in job.stdout
    project.run("cluster start web")
    assert project.status()["web-1"]["upstreams"]["api"] == held


def test_a_failed_command_is_forgotten_also_if_its_instance_has_a_port_by_then(project):
    write(project)
    project.run(UP)
    register = "services register -http-addr server-1 -name job"
    connect = "connect -http-addr server-1 -service-id job --"
    project.run(register)
    project.run(f"{connect} false", code=1)
    assert "exited with status 1" in project.run("health -http-addr server-1 job", code=None).stdout
    project.run(f"{register} -port 1")
    project.run(f"{connect} true")
    assert "exited with status 1" not in project.run("health -http-addr server-1 job", code=None).stdout
    assert "Unknown check ID" not in (project.directory / "lictor-data/logs/server-1.log").read_text()
