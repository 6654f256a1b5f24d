"""Which source decides a setting: the operator's files and flags, the cluster, the join, or the host."""

from pathlib import Path
from typing import Any

import pytest

from node.backend.rpc.join import _reject_commands
from node.config import placement
from node.config.consul.overlay import translate_overlay
from node.config.declarations import SETTINGS
from node.config.explain import explain
from node.config.resolve import Configuration
from node.config.shared import as_text, checked_change, offers, with_cluster
from node.config.sources import assignments, parse_value, read_cluster_file
from node.errors import BadRequest, ConfigErrors, NodeError
from node.host.directory import Author, HostDirectory
from raftstate.model.rows.cluster_settings import ClusterSetting, ClusterSettings
from tests.support.consul.agent_files import HOST

POLICY = "cluster.default_intention_policy"
ALLOW = '[cluster]\ndefault_intention_policy = "allow"\n'
NODES = """
[nodes.s]
role = "server"
advertise_address = "192.0.2.1"
[nodes.c]
role = "client"
advertise_address = "192.0.2.5"
"""


def host(directory: Path, text: str = "", copied: str = "") -> Configuration:
    files = HostDirectory(directory)
    files.config.write_text(text + NODES)
    if copied:
        files.copied.write_text(copied)
    return read_cluster_file(files.config, "c")


def cluster(values: dict[str, str], *, is_adopted: bool = True, server: str = "") -> ClusterSettings:
    rows = tuple(ClusterSetting(name=key, field_value=value, server=server) for key, value in values.items())
    return ClusterSettings(rows=rows, is_adopted=is_adopted)


@pytest.mark.parametrize(
    ("author", "copied", "is_adopted", "expected"),
    [
        pytest.param(Author.OPERATOR, "", True, "allow", id="handwritten"),
        pytest.param(Author.JOIN, ALLOW, False, "deny", id="copied"),
        pytest.param(Author.JOIN, ALLOW.replace("allow", "deny"), True, "allow", id="edited since the join"),
        pytest.param(Author.JOIN, "", False, "allow", id="joined with 0.6.0"),
        pytest.param(Author.JOIN, "", True, "deny", id="joined with 0.6.0, after opting in"),
    ],
)
def test_only_a_chosen_value_overrides_the_cluster(
    tmp_path: Path, author: Author, copied: str, is_adopted: bool, expected: str
) -> None:
    local = host(tmp_path, f"{author}\n{ALLOW}", copied)
    assert with_cluster(local, cluster({}, is_adopted=is_adopted)).value(POLICY) == "allow"
    assert with_cluster(local, cluster({POLICY: "deny"}, is_adopted=is_adopted)).value(POLICY) == expected


def test_a_value_that_conflicts_with_the_nodes_own_holds_up_no_other(tmp_path: Path) -> None:
    local = host(tmp_path, '[liveness]\nheartbeat = "2s"\n')
    effective = with_cluster(local, cluster({"liveness.node_ttl": "3s", POLICY: "allow"}))
    assert (effective.value("liveness.node_ttl"), effective.value(POLICY)) == ("5s", "allow")


def test_servers_cannot_set_what_runs_commands(tmp_path: Path) -> None:
    local = host(tmp_path)
    assert (
        with_cluster(local, cluster({"join.retry_join": "exec=true", "node.enable_script_checks": "true"})) == local
    )
    for text in ('[join]\nretry_join = ["exec=true"]', "[node]\nenable_script_checks = true", '[log]\nfile = "x"'):
        with pytest.raises(NodeError, match="the server sent"):
            _reject_commands(text)


def test_a_server_publishes_only_what_has_changed_in_its_configuration(tmp_path: Path) -> None:
    def offered(text: str, before: dict[str, str], settings: ClusterSettings) -> list[str]:
        return [row.field_value for row in offers(host(tmp_path, text), before, settings)]

    assert offered(ALLOW, {}, cluster({})) == []
    assert offered(ALLOW, {POLICY: "allow"}, cluster({POLICY: "deny"})) == []
    assert offered(ALLOW, {POLICY: "deny"}, cluster({POLICY: "deny"})) == ["allow"]
    assert offered(ALLOW, {POLICY: "deny"}, cluster({}, is_adopted=False)) == []
    assert offered("", {POLICY: "allow"}, cluster({POLICY: "allow"}, server="c")) == ["deny"]
    assert offered("", {POLICY: "allow"}, cluster({POLICY: "allow"})) == []


@pytest.mark.parametrize(
    ("name", "value", "error"),
    [
        ("default_intention_polcy", "deny", "did you mean 'default_intention_policy'"),
        ("default_intention_policy", "maybe", "must be one of deny, allow"),
        ("default_intention_policy", " ", "needs a value"),
        ("dns_domain", "a b", "must be a name"),
        ("heartbeat", "4s", "at least twice the heartbeat"),
        ("log_level", "debug", "is set on each node"),
    ],
)
def test_an_invalid_change_is_rejected(tmp_path: Path, name: str, value: str, error: str) -> None:
    with pytest.raises(BadRequest, match=error):
        checked_change(name, value, host(tmp_path), cluster({}))


def test_every_value_can_be_written_as_a_flag(tmp_path: Path) -> None:
    local = host(tmp_path)
    for key in SETTINGS:
        assert parse_value(key, as_text(local.value(key))) == local.value(key), key
    assert assignments(["zone=1", "recursors=192.0.2.9"]).values == {"node.zone": "1", "dns.recursors": ["192.0.2.9"]}


def test_secrets_are_hidden_and_pending_values_shown(tmp_path: Path) -> None:
    running = host(tmp_path)
    wanted = running.with_sources(assignments(["join.retry_join=exec=echo secret", "http_port=1"]))
    rows = {row.name: (row.value, row.after_restart, row.origin) for row in explain(running, wanted, cluster({}))}
    assert rows["node.http_port"] == (8500, 1, "-set")
    assert rows["join.retry_join"] == ([], "hidden", "-set")


@pytest.mark.parametrize(
    ("added", "expected"),
    [
        ({}, {}),
        ({"default_intention_policy": "", "domain": "", "acl": {"default_policy": ""}}, {}),
        ({"log_json": True, "log_file": "logs/"}, {"log.json": True, "log.file": "/srv/logs/"}),
        ({"ports": {"dns": 8600}}, {"node.dns_port": 8600}),
        ({"acl": {"tokens": {"agent": "x"}}}, {}),
        ({"verify_outgoing": True, "tls": {"internal_rpc": {"verify_outgoing": True}}}, {}),
        ({"acl_default_policy": "allow"}, {"cluster.acl_default_policy": "allow"}),
        ({"acl_datacenter": "dc1"}, {"cluster.primary_datacenter": "dc1"}),
        ({"bind_addr": "10.0.0.5"}, {"node.bind_address": "10.0.0.5", "node.advertise_address": "10.0.0.5"}),
    ],
)
def test_consuls_files_add_none_of_consuls_defaults(tmp_path: Path, added: Any, expected: Any) -> None:
    agent = translate_overlay(added, host(tmp_path, "[cluster]\nacl_enabled = true"), HOST)
    assert (agent.sources()[1].values, agent.warnings) == (expected, ())


def test_consuls_files_cannot_change_a_nodes_identity(tmp_path: Path) -> None:
    with pytest.raises(ConfigErrors, match="server: cannot be used here"):
        translate_overlay({"server": True}, host(tmp_path), HOST)


def test_a_move_leaves_the_file_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = host(tmp_path, f"{Author.JOIN}\n", '[node]\nadvertise_address = "192.0.2.5"').cluster.path
    text = file.read_text()

    def started_on(interface: str, address: str) -> str:
        monkeypatch.setattr(placement, "addresses_like", lambda _: {interface: [address]})
        monkeypatch.setattr(placement, "has_address", address.__eq__)
        monkeypatch.setattr(placement, "source_address", lambda *_: address)
        placement.detect_address(placement.load_placed(file, "c"))
        return placement.load_placed(file, "c").node.advertise_address

    for interface, number in (("eth0", 5), ("eth0", 6), ("eth0", 5), ("ens3", 7)):
        assert started_on(interface, f"192.0.2.{number}") == f"192.0.2.{number}"
    assert file.read_text() == text
    file.write_text(text.replace("192.0.2.5", "198.51.100.1"))
    assert started_on("ens3", "192.0.2.8") == "198.51.100.1"


def test_a_joined_host_needs_no_writable_configuration(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    local = host(tmp_path, f"{Author.JOIN}\n")
    monkeypatch.setattr(placement, "addresses_like", lambda address: {"eth0": [address]})
    monkeypatch.setattr("os.access", lambda *_: False)  # permissions do not stop root
    assert not placement.detect_address(local)
    assert not HostDirectory(tmp_path).placement.exists()
