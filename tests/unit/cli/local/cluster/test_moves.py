"""Which files count as a moved project's, and which pid files as copies. Nothing here starts a node."""

import os
import shutil
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from cli.errors import UsageError, UserFacingError
from cli.local.cluster.edits import digests
from cli.local.cluster.layout import Layout
from cli.local.cluster.members import remember
from cli.local.cluster.moves import IsCopy, require_no_copy
from cli.local.cluster.processes import Process
from cli.local.cluster.record import write_record
from cli.local.cluster.user_config import add_services, adopt
from cli.main import main
from node.config.local_cluster import Placement
from node.config.state_ownership import open_data_dir
from node.host.data_dir import DataDir
from proxy.net.proc import process_stat


def project(folder, placement=None):
    """Return a stopped cluster whose node has run."""
    folder.mkdir()
    (folder / "cluster.toml").write_text('[nodes.server-1]\nrole = "server"')
    layout = Layout(folder / "lictor-data")
    adopt(layout, folder / "cluster.toml", placement)
    remember(layout, ["server-1"])
    config = layout.load()
    open_data_dir(config, config.nodes["server-1"]).close()
    return layout


def test_another_projects_file_does_not_take_over_while_the_recorded_one_is_missing(tmp_path):
    shop = project(tmp_path / "shop")
    blog = project(tmp_path / "blog")
    shop.config.unlink()
    with pytest.raises(UsageError, match="was started from"):
        adopt(shop, blog.config)


def test_another_projects_file_does_not_take_over_a_directory_that_holds_its_data(tmp_path):
    shop = project(tmp_path / "shop", Placement(has_own_data=True))
    blog = project(tmp_path / "blog")
    hidden = shop.config.rename(tmp_path / "hidden")
    with pytest.raises(UsageError, match="was started from"):
        adopt(shop, blog.config)

    hidden.rename(shop.config)
    store = (tmp_path / "shop").rename(tmp_path / "store")
    adopt(Layout(store / "lictor-data"), store / "cluster.toml")


def cluster_beside(folder):
    """Return a stopped cluster whose directory holds its data, and is outside the project's folder."""
    folder.mkdir(parents=True)
    (folder / "cluster.toml").write_text('[nodes.server-1]\nrole = "server"\n[services.web]')
    layout = Layout(folder.parent / "lictor-data")
    adopt(layout, folder / "cluster.toml", Placement(has_own_data=True))
    write_record(layout.record_file, replace(layout.record, applied=digests(layout)))
    remember(layout, ["server-1"])
    config = layout.load()
    open_data_dir(config, config.nodes["server-1"]).close()
    return layout


@pytest.mark.parametrize("change", ["missing folder", "record of 0.12", "renamed parent"])
def test_another_projects_file_is_not_taken_for_a_moved_one(tmp_path, change):
    layout = cluster_beside(tmp_path / "work/shop")
    blog = project(tmp_path / "blog")
    if change == "renamed parent":
        layout = Layout((tmp_path / "work").rename(tmp_path / "play") / "lictor-data")
    else:
        shutil.rmtree(tmp_path / "work/shop")
    if change == "record of 0.12":
        write_record(layout.record_file, replace(layout.record, directory=""))
    before = layout.record
    with pytest.raises(UsageError, match="was started from"):
        adopt(layout, blog.config)
    assert layout.record == before


def test_a_file_that_has_moved_alone_is_recognized_by_its_tables(tmp_path, capsys):
    layout = cluster_beside(tmp_path / "shop")
    old = layout.config
    file = (tmp_path / "shop").rename(tmp_path / "store") / "cluster.toml"
    file.write_text(f"# The store\n{file.read_text()}")
    adopt(layout, file)
    assert layout.config == file
    assert f"now uses {file} instead of {old}" in capsys.readouterr().err
    adopt(layout, file)
    assert not capsys.readouterr().err


@pytest.mark.parametrize("has_moved_with", ["directory", "data"])
def test_an_edited_file_is_recognized_by_what_has_moved_with_it(tmp_path, capsys, has_moved_with):
    if has_moved_with == "directory":
        layout = cluster_beside(tmp_path / "work/shop")
    else:
        layout = project(tmp_path / "work")
        write_record(layout.record_file, replace(layout.record, directory=""))
    file = tmp_path / "play" / layout.config.relative_to(tmp_path / "work")
    layout = Layout((tmp_path / "work").rename(tmp_path / "play") / "lictor-data")
    file.write_text(f"{file.read_text()}\n[services.api]")
    adopt(layout, file)
    assert f"now uses {file}" in capsys.readouterr().err


def test_a_cluster_that_runs_in_another_pid_namespace_is_not_moved(tmp_path):
    project(tmp_path / "app")
    folder = (tmp_path / "app").rename(tmp_path / "shop")
    layout = Layout(folder / "lictor-data")
    before = layout.record
    with closing(DataDir(layout.directory / "server-1")) as data:
        data.open()
        data.pid_file.write_text("1")
        with pytest.raises(UserFacingError, match="server-1 still runs"):
            adopt(layout, folder / "cluster.toml")
    assert layout.record == before
    adopt(layout, folder / "cluster.toml")


@pytest.mark.parametrize("has_original", [True, False])
def test_the_logs_of_a_saved_directory_can_be_read(tmp_path, capsys, has_original):
    layout = project(tmp_path / "shop")
    layout.log("server-1").parent.mkdir(exist_ok=True)
    layout.log("server-1").write_text("saved\n")
    saved = shutil.copytree(layout.directory, tmp_path / "shop/failed-run")
    files = sorted(saved.rglob("*"))
    layout.log("server-1").write_text("later\n")
    config = layout.load()
    with closing(open_data_dir(config, config.nodes["server-1"])):  # a running node, which the copy must not adopt
        if not has_original:
            shutil.rmtree(layout.directory)
        assert main(["cluster", "logs", "-dir", str(saved), "server"]) == 0
        assert capsys.readouterr().out == "saved\n"
        assert main(["cluster", "logs", "-dir", str(saved), "api"]) == 2
    assert sorted(saved.rglob("*")) == files


@pytest.mark.parametrize("lost", ["name", "data"])
def test_a_moved_project_needs_its_file_name_and_its_data(tmp_path, lost):
    project(tmp_path / "shop")
    store = (tmp_path / "shop").rename(tmp_path / "store")
    file = store / "cluster.toml"
    if lost == "name":
        file = file.rename(store / "other.toml")
    else:
        shutil.rmtree(store / "lictor-data/server-1")
    with pytest.raises(UsageError, match="was started from"):
        adopt(Layout(store / "lictor-data"), file)


def test_only_the_directories_that_have_moved_with_a_project_change(tmp_path):
    layout = project(tmp_path / "shop")
    for name, folder in (("inside", tmp_path / "shop/worker"), ("outside", tmp_path / "library")):
        folder.mkdir()
        (folder / "more.toml").write_text(f"[services.{name}]")
        add_services(layout, folder / "more.toml")
    store = (tmp_path / "shop").rename(tmp_path / "store")
    layout = Layout(store / "lictor-data")
    adopt(layout, store / "cluster.toml")
    directories = [Path(service.directory) for service in layout.load().workloads.services]
    assert directories == [store / "worker", tmp_path / "library"]


def test_a_copied_directory_that_holds_its_own_data_stays_usable(tmp_path):
    layout = project(tmp_path / "shop", Placement(has_own_data=True))
    copy = Layout(shutil.copytree(layout.directory, tmp_path / "saved"))
    require_no_copy(copy, copy.load())
    assert copy.load().data_dir == tmp_path / "saved/data"


def test_a_link_to_a_project_is_no_copy(tmp_path):
    project(tmp_path / "shop")
    (tmp_path / "link").symlink_to("shop")
    shutil.copytree(tmp_path / "shop", tmp_path / "copy")
    link, copy = (Layout(tmp_path / name / "lictor-data") for name in ("link", "copy"))
    require_no_copy(link, link.load())
    with pytest.raises(IsCopy):
        require_no_copy(copy, copy.load())


@pytest.mark.parametrize("is_absolute", [False, True])
def test_a_copy_is_recognized_in_a_record_of_0_12(tmp_path, is_absolute):
    layout = project(tmp_path / "shop")
    if is_absolute:
        layout.config.write_text(f'{layout.config.read_text()}\n[cluster]\ndata_dir = "{tmp_path / "state"}"')
        shutil.rmtree(layout.directory / "server-1")
    write_record(layout.record_file, replace(layout.record, directory=""))
    copy = Layout(shutil.copytree(tmp_path / "shop", tmp_path / "copy") / "lictor-data")
    require_no_copy(layout, layout.load())
    with pytest.raises(IsCopy):
        require_no_copy(copy, copy.load())

    second = Layout(tmp_path / "shop/src/lictor-data")
    write_record(second.record_file, layout.record)
    require_no_copy(second, second.load())


def test_a_copy_of_0_12_is_recognized_after_an_edit_of_its_file(tmp_path):
    layout = project(tmp_path / "shop")
    layout.config.write_text(f'{layout.config.read_text()}\n[cluster]\ndata_dir = "{tmp_path / "state"}"')
    adopt(layout, layout.config)
    shutil.rmtree(layout.directory / "server-1")
    write_record(layout.record_file, replace(layout.record, directory=""))
    copy = Layout(shutil.copytree(tmp_path / "shop", tmp_path / "copy") / "lictor-data")
    (tmp_path / "copy/cluster.toml").write_text(f"{layout.config.read_text()}\n[services.web]")
    with pytest.raises(IsCopy):
        require_no_copy(copy, copy.load())


def test_a_pid_file_names_its_process_after_a_move_but_not_in_a_copy(tmp_path):
    process = Process(os.getpid(), process_stat(os.getpid())[1])
    process.write(tmp_path / "run/a.pid")
    shutil.copytree(tmp_path / "run", tmp_path / "copy")
    (tmp_path / "link").symlink_to("run")
    shutil.copytree(tmp_path / "run", tmp_path / "hard", copy_function=os.link)
    assert Process.read(tmp_path / "copy/a.pid") is None
    assert Process.read(tmp_path / "hard/a.pid") is None
    assert Process.read(tmp_path / "link/a.pid") == process
    assert Process.read((tmp_path / "run").rename(tmp_path / "moved") / "a.pid") == process


def test_an_agent_does_not_use_a_copy_of_its_data_that_has_hard_links(tmp_path):
    config = project(tmp_path / "shop").load()
    node = config.nodes["server-1"]
    with closing(open_data_dir(config, node)):
        copy = shutil.copytree(node.data_dir, tmp_path / "copy", copy_function=os.link)
        assert Process.using(node.data_dir).pid == os.getpid()
        assert Process.using(copy) is None
