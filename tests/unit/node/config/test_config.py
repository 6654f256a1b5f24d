"""cluster.toml: the sample loads, all errors are reported together, and unsafe settings are rejected."""

import json
import tomllib
from pathlib import Path

import pytest

from cli.reference.settings import descriptions, schema_text
from node.config.declarations import SETTINGS, TABLES
from node.config.file import load_config, parse_config
from node.config.settings import (
    ClusterConfig,
)
from node.errors import ConfigErrors

ROOT = Path(__file__).resolve().parents[4]
SERVER = '[nodes.s1]\nrole = "server"\n'


def parse(text: str) -> ClusterConfig:
    return parse_config(text, Path("/etc/lictor/cluster.toml"))


def problems(text: str) -> str:
    with pytest.raises(ConfigErrors) as caught:
        parse(text)
    return "\n".join(caught.value.problems)


def test_the_sample_describes_the_local_cluster_of_the_documentation() -> None:
    config = load_config(ROOT / "cluster.toml")
    assert [node.rpc_port for node in config.servers()] == [8300, 8301, 8302]
    assert [(n.http_port, n.dns_port) for n in config.nodes.values()] == [
        (8520, 8620), (8530, 8630), (8540, 8640), (8500, 8600), (8510, 8610),
    ]  # fmt: skip
    assert config.fault_injection
    assert config.default_intention_policy == "deny"


def test_every_setting_is_described() -> None:
    assert [key for key, item in SETTINGS.items() if item.field.name not in descriptions(TABLES[item.table])] == []


def test_the_schema_accepts_the_examples_and_finds_mistakes() -> None:
    validator = pytest.importorskip("jsonschema_rs").Draft7Validator(json.loads(schema_text()))
    for file in (ROOT / "cluster.toml", *ROOT.glob("examples/**/cluster.toml")):
        validator.validate(tomllib.loads(file.read_text()))
    for mistake in ("htp_port = 1", "http_port = 70000", 'external_checks = "yes"', "[log]\njson = 1", "[nodes.b]"):
        assert not validator.is_valid(tomllib.loads(SERVER + mistake)), mistake
        assert problems(SERVER + mistake)


def test_every_key_of_the_sample_has_a_comment() -> None:
    sections = (ROOT / "cluster.toml").read_text().split("[nodes.server-2]")[0].splitlines()
    assert [line for line in sections if "=" in line and not line.startswith("#") and "#" not in line] == []


def test_paths_are_relative_to_the_file() -> None:
    config = parse(SERVER)
    assert config.node("s1").data_dir == Path("/etc/lictor/lictor-data/s1")
    assert config.tls_dir == Path("/etc/lictor/lictor-data/tls")


def test_all_errors_are_reported_together_with_their_keys() -> None:
    text = problems(
        '[cluster]\ndatacentre = "x"\nlog_level = "loud"\n[raft]\nheartbeat = 60\n'
        '[nodes.s1]\nrole = "boss"\nhttp_port = 99999\nmeta = { a = 1 }\n'
    )
    for part in (
        "cluster.datacentre: unknown key; did you mean 'datacenter'?",
        "cluster.log_level: must be one of debug, info, warning, error",
        "raft.heartbeat: must be a duration in quotes",
        "nodes.s1.role: must be one of server, client",
        "nodes.s1.http_port: must be between 0 and 65535",
        "nodes.s1.meta.a: must be a string in quotes",
        "nodes: none has role",
    ):
        assert part in text


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[cluster\n", "not valid TOML"),
        ("", "is empty"),
        ("[cluster]\n", "nodes: no node is defined"),
        ("nodes = 3\n", "nodes: must be tables, like [nodes.server-1]"),
        ("[nodes.s1]\n", "nodes.s1.role: is missing"),
        ('[nodes."a/b"]\nrole = "server"\n', "a node's name must consist of"),
        (SERVER + "rpc_port = true\n", "nodes.s1.rpc_port: must be a whole number"),
        (
            SERVER + 'bind_address = "0.0.0.0"\n',
            "nodes.s1.advertise_address: must be an address that others can dial",
        ),
        (SERVER + 'https_names = ["server.dc1.lictor"]\n', "a host name that does not end in .lictor"),
        (
            SERVER + '[nodes.c1]\nrole = "client"\nrpc_port = 1\nhttp_port = 1\ndns_port = 2\n',
            "does not listen for RPC",
        ),
        (
            SERVER + '[nodes.s2]\nrole = "server"\n',
            "nodes.s2.rpc_port: 127.0.0.1:8300 is already used by nodes.s1.rpc_port",
        ),
        ('[raft]\nheartbeat = "300ms"\n' + SERVER, "2 x heartbeat < election_timeout_min"),
        ('[liveness]\nnode_ttl = "1500ms"\n' + SERVER, "at least twice the heartbeat"),
        ('[cluster]\nacl_token_file = "t"\n' + SERVER, "cluster.acl_token_file: has no effect without acl_enabled"),
        ('[cluster]\nacl_default_policy = "maybe"\n' + SERVER, "cluster.acl_default_policy"),
        (
            "[cluster]\nfault_injection = true\n" + SERVER + 'advertise_address = "10.0.0.1"\n',
            "fault_injection: is for local clusters only",
        ),
    ],
)
def test_an_error_names_its_key_and_the_fix(text: str, expected: str) -> None:
    assert expected in problems(text)


def test_peers_on_other_loopback_addresses_may_use_the_same_ports() -> None:
    peers = [f'[nodes.s{n}]\nrole = "server"\nadvertise_address = "127.0.0.{n}"\n' for n in (2, 3)]
    assert len(parse(SERVER + "".join(peers)).servers()) == 3
    bound = SERVER + '[nodes.s2]\nrole = "server"\nbind_address = "127.0.0.2"\n'
    assert "nodes.s2.http_port: 127.0.0.1:8500 is already used" in problems(bound)


def test_http_beyond_loopback_needs_tls_and_tokens() -> None:
    text = problems(SERVER + 'http_address = "10.0.0.1"\n')
    assert "plain HTTP on 10.0.0.1" in text
    assert "protected by ACLs" in text
    assert "plain HTTP" in problems(SERVER + 'http_address = "some.host"\n')
    safe = (
        '[cluster]\nacl_enabled = true\nacl_token_file = "t"\n'
        + SERVER
        + 'http_address = "10.0.0.1"\nhttp_port = 0\nhttps_port = 8501\n'
        'https_cert_file = "c.pem"\nhttps_key_file = "k.pem"\n'
    )
    assert parse(safe).node("s1").https_cert_file == "/etc/lictor/c.pem"


def test_two_hosts_may_use_the_same_ports() -> None:
    config = parse(SERVER + 'bind_address = "10.0.0.1"\n[nodes.s2]\nrole = "server"\nbind_address = "10.0.0.2"\n')
    assert config.node("s2").rpc_endpoint == "10.0.0.2:8300"


def test_an_unknown_node_lists_the_known_ones() -> None:
    with pytest.raises(ConfigErrors, match=r"nodes\.s9: not in this file; it defines s1"):
        parse(SERVER).node("s9")


def test_a_missing_file_says_what_to_do(tmp_path: Path) -> None:
    with pytest.raises(ConfigErrors, match=r"copy the sample cluster\.toml"):
        load_config(tmp_path / "none.toml")


def test_an_empty_string_is_unset_and_surrounding_whitespace_is_ignored() -> None:
    named = '[cluster]\ndatacenter = ""\ndns_domain = " mesh "\ndata_dir = ""\n' + SERVER
    config = parse_config(named, Path("/srv/cluster.toml"))
    assert (config.datacenter, config.dns_domain, config.data_dir) == ("dc1", "mesh", Path("/srv/lictor-data"))


@pytest.mark.parametrize(
    ("limits", "txn_bytes", "command_bytes"),
    [
        ("", 1 << 20, 576 << 10),
        ("kv_value_bytes_max = 1000", 1 << 20, 576 << 10),
        ("kv_value_bytes_max = 2097152", 2 << 20, 2112 << 10),
        ("txn_bytes_max = 2097152", 2 << 20, 2112 << 10),
        ("kv_value_bytes_max = 2097152\ntxn_bytes_max = 5000\ncommand_bytes_max = 4096", 5000, 4096),
    ],
)
def test_a_raised_size_limit_raises_the_defaults_that_bound_it(
    limits: str, txn_bytes: int, command_bytes: int
) -> None:
    config = parse(f"[limits]\n{limits}\n{SERVER}")
    assert (config.limits.txn_bytes_max, config.limits.command_bytes_max) == (txn_bytes, command_bytes)
