"""Which files count as a moved project's, and which pid files as copies. Nothing here starts a node."""

from __future__ import annotations

import os
import shutil
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from cli.api.local_nodes import process_stat
from cli.errors import UsageError
from cli.local.cluster.layout import Layout
from cli.local.cluster.members import remember
from cli.local.cluster.moves import IsCopy, require_no_copy
from cli.local.cluster.processes import Process
from cli.local.cluster.record import write_record
from cli.local.cluster.user_config import add_services, adopt
from node.config.local_cluster import Placement
from node.config.state_ownership import open_data_dir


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
