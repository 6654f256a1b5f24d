"""Which nodes the flags of ``lictor cluster up`` ask for, and what is known of a node that its file has lost."""

import tomllib

import pytest

from cli.errors import UserFacingError
from cli.local.cluster.edits import digests, edited_parts
from cli.local.cluster.layout import Layout, Plan, write_plan
from cli.local.cluster.members import remember
from cli.local.cluster.record import Record, write_record
from cli.local.cluster.resizing import text_with_nodes, with_counts
from node.config.local_cluster import node_tables


def resized(text, plan):
    return text_with_nodes(text, with_counts(tomllib.loads(text)["nodes"], plan), plan)


@pytest.mark.parametrize(("servers", "clients"), [(5, 2), (1, 0), (3, 4), (7, 1)])
def test_a_resized_file_is_the_one_of_a_new_cluster(servers, clients):
    plan = Plan(servers, clients, 1000)
    assert resized(Plan(3, 2, 1000).toml(), plan) == plan.toml()


def test_a_resize_keeps_the_edits():
    text = Plan(3, 1).toml().replace("dns_port = 8620", "dns_port = 9999  # mine") + "\n[dns]\nonly_passing = true\n"
    result = resized(text, Plan(1, 2))
    assert "dns_port = 9999  # mine" in result
    assert tomllib.loads(result)["dns"] == {"only_passing": True}
    assert list(tomllib.loads(result)["nodes"]) == ["server-1", "client-1", "client-2"]


def test_a_file_whose_nodes_cannot_be_found_is_left_alone():
    text = '[nodes]\nserver-1 = { role = "server" }\nserver-2 = { role = "server" }\n'
    with pytest.raises(UserFacingError, match="pass -config"):
        resized(text, Plan(1, 0))


@pytest.fixture
def layout(tmp_path):
    layout = Layout(tmp_path)
    write_plan(layout, Plan(3, 0))
    remember(layout, ["server-1", "server-2", "server-3"])
    return layout


def test_a_deleted_node_stays_and_can_be_started(layout):
    layout.config.write_text(Plan(1, 1).toml())
    assert list(layout.load().nodes) == ["server-1", "client-1", "server-2", "server-3"]
    assert edited_parts(layout) == ["[nodes.server-2]", "[nodes.server-3]"]
    tables = node_tables(tomllib.loads(layout.config.read_text()), layout.record_file, "server-3")
    assert tables["nodes"]["server-3"]["rpc_port"] == 8302


def test_a_new_node_with_the_ports_of_a_deleted_one_waits(layout):
    layout.config.write_text(Plan(3, 0).toml().replace("server-3", "other"))
    assert list(layout.load().nodes) == ["server-1", "server-2", "server-3"]


def test_edits_are_named_and_comments_are_not(layout, monkeypatch):
    monkeypatch.chdir(layout.directory)
    text = Plan(3, 0).toml() + '[mesh]\nfiles = ["mesh.hcl"]\n[services.api]\nport = 1\n[services.db]\nport = 2\n'
    layout.config.write_text(text)
    (layout.directory / "mesh.hcl").write_text("deny")
    write_record(layout.record_file, Record(str(layout.config), applied=digests(layout)))
    layout.config.write_text(text + "# a comment\n")
    assert edited_parts(layout) == []

    layout.config.write_text(text.replace("port = 2\n", "port = 3\n"))
    (layout.directory / "mesh.hcl").write_text("allow")
    assert sorted(edited_parts(layout)) == ["[services.db]", "mesh.hcl"]
