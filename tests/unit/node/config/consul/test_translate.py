"""Translating a Consul agent's configuration."""

import base64
import tomllib
from pathlib import Path
from typing import Any

import pytest

from node.config.consul.merge import merge
from node.config.consul.translate import translate
from node.config.file import parse_config, read_tables
from node.config.resolve import Rank, Source, flattened, tables_of
from node.config.toml_text import toml_of
from node.errors import ConfigErrors
from node.server.hosts.node_certificates import join_settings
from raftstate.raft.membership import Member
from tests.support.consul.agent_files import HOST, agent_of, loaded, problems_of

KEY = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s="


def test_the_configuration_of_a_test_harness_becomes_a_cluster_file() -> None:
    ports = {"http": 9500, "https": -1, "grpc": -1, "dns": 9600, "server": 9300, "serf_lan": 9301, "serf_wan": 9302}
    config = {
        "node_name": "n1",
        "datacenter": "test",
        "bootstrap": True,
        "bind_addr": "127.0.0.1",
        "log_level": "WARN",
        "enable_script_checks": True,
        "ports": ports,
        "acl": {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": "s" * 32}},
        "service": {"name": "web", "port": 80},
    }
    agent = agent_of(config, dev=True)
    cluster = loaded(agent)
    node = cluster.node("n1")
    assert (node.http_port, node.dns_port, node.rpc_port, node.grpc_port) == (9500, 9600, 9300, 0)
    assert node.enable_script_checks
    assert (cluster.datacenter, cluster.log_level, cluster.acl_enabled) == ("test", "warning", True)
    assert agent.initial_token == "s" * 32
    assert [one.definition.name for one in agent.services] == ["web"]
    assert agent.joining.port == 9301
    assert (node.wan_port, agent.notes) == (9302, {})


def test_the_addresses_of_each_family_are_tagged_addresses() -> None:
    common = {"server": True, "bootstrap_expect": 1, "data_dir": "data", "tagged_addresses": {"own": "192.0.2.1"}}
    keys = {"advertise_addr_ipv6": "fd00::1", "advertise_addr_wan_ipv4": "198.51.100.1"}
    node = loaded(agent_of(common | keys)).node("web-1")
    assert (node.advertise_address, node.advertise_address_wan) == ("10.0.0.5", "")
    assert node.tagged_addresses == {"own": "192.0.2.1", "lan_ipv6": "fd00::1", "wan_ipv4": "198.51.100.1"}
    for bind, key, address in (("0.0.0.0", "ipv4", "192.0.2.7"), ("::", "ipv6", "fd00::1")):
        agent = agent_of(common | {"bind_addr": bind, f"advertise_addr_{key}": address})
        assert loaded(agent).node("web-1").advertise_address == address
    assert "not an IPv6 address" in str(agent_of(common | {"advertise_addr_wan_ipv6": "192.0.2.7"}).warnings)


@pytest.mark.parametrize("key", ["advertise_addr_wan", "advertise_addr_wan_ipv4", "advertise_addr_ipv6"])
@pytest.mark.parametrize("value", ['{{ GetInterfaceIP "eth1" }}', "wan.example.com", "0.0.0.0"])
def test_an_unusable_additional_address_is_a_warning(key: str, value: str) -> None:
    agent = agent_of({"server": True, "bootstrap_expect": 1, "data_dir": "data", key: value})
    node = loaded(agent).node("web-1")
    assert (node.advertise_address, node.advertise_address_wan, node.tagged_addresses) == ("10.0.0.5", "", {})
    assert [warning for warning in agent.warnings if warning.startswith(key)]


def test_grpc_uses_tls_when_a_certificate_is_configured() -> None:
    ports = {"grpc": 8502, "grpc_tls": 8503}
    files = {"cert_file": "/c.pem", "key_file": "/k.pem"}
    common = {"server": True, "bootstrap_expect": 1, "data_dir": "data", "ports": ports}
    for tls in ({"defaults": files}, {"grpc": files}):
        node = loaded(agent_of(common | {"tls": tls})).node("web-1")
        assert (node.grpc_port, node.grpc_tls_port) == (8502, 8503)
        assert (node.grpc_tls_cert_file, node.grpc_tls_key_file) == ("/c.pem", "/k.pem")
    plain = agent_of(common)
    assert loaded(plain).node("web-1").grpc_tls_port == 0
    assert ["ports.grpc_tls"] in [list(keys) for keys in plain.notes.values()]


def test_a_server_accepts_peers_on_its_grpc_tls_port() -> None:
    server = {"server": True, "bootstrap_expect": 1, "data_dir": "data"}
    port = {"ports": {"grpc_tls": 8503}}
    for keys, expected in (
        ({}, (0, "")),
        (port, (8503, "127.0.0.1")),
        (port | {"addresses": {"grpc_tls": "0.0.0.0"}}, (8503, "0.0.0.0")),
        (port | {"addresses": {"grpc_tls": "127.0.0.1 192.0.2.1"}}, (8503, "192.0.2.1")),
    ):
        node = loaded(agent_of(server | keys)).node("web-1")
        assert (node.peering_port, node.peering_address) == expected


@pytest.mark.parametrize(
    ("value", "txn", "expected", "warns"),
    [
        (1000, None, (1000, 1 << 20, 576 << 10), False),
        (2 << 20, None, (2 << 20, 2 << 20, 2112 << 10), False),
        (None, 2 << 20, (512 << 10, 2 << 20, 2112 << 10), False),
        (None, 1000, (512 << 10, 512 << 10, 576 << 10), True),
        (0, -1, (512 << 10, 1 << 20, 576 << 10), True),
        (1 << 30, 1 << 30, (8128 << 10, 8128 << 10, 8 << 20), True),
    ],
)
def test_size_limits(value: int | None, txn: int | None, expected: tuple[int, ...], warns: bool) -> None:
    given = {"kv_max_value_size": value, "txn_max_req_len": txn}
    agent = agent_of({"limits": {key: size for key, size in given.items() if size is not None}}, dev=True)
    limits = loaded(agent).limits
    assert (limits.kv_value_bytes_max, limits.txn_bytes_max, limits.command_bytes_max) == expected
    assert any("limits." in text for text in agent.warnings) == warns


def test_agent_wide_settings_are_translated() -> None:
    config = {
        "server": True,
        "bootstrap_expect": 3,
        "retry_join": ["10.0.0.6", "10.0.0.7"],
        "encrypt": KEY,
        "data_dir": "data",
        "dns_config": {"service_ttl": {"*": "5s", "web": "30s"}, "only_passing": True, "soa": {"min_ttl": 60}},
        "recursors": ["10.0.0.2"],
        "limits": {"http_max_conns_per_client": 300, "kv_max_value_size": 1048576},
        "node_meta": {"rack": "a"},
        "performance": {"raft_multiplier": 1},
    }
    agent = agent_of(config)
    cluster = loaded(agent)
    node = cluster.node("web-1")
    assert (node.bind_address, node.advertise_address, node.meta) == ("0.0.0.0", "10.0.0.5", {"rack": "a"})
    assert (cluster.dns.service_ttl_s("web"), cluster.dns.service_ttl_s("db")) == (30, 5)
    assert cluster.dns.only_passing
    assert cluster.dns.soa_min_ttl == 60
    assert cluster.dns.recursors == ("10.0.0.2",)
    assert (cluster.limits.http_connections_per_client_max, cluster.limits.command_bytes_max) == (300, 1114112)
    assert (agent.joining.bootstrap_expect, agent.joining.addresses) == (3, ("10.0.0.6", "10.0.0.7"))
    assert agent.data_dir == "/srv/data"


def test_the_default_intention_follows_the_acl_policy_as_in_consul() -> None:
    assert loaded(agent_of(dev=True)).default_intention_policy == "allow"
    guarded = {"acl": {"enabled": True, "default_policy": "deny"}}
    assert loaded(agent_of(guarded, dev=True)).default_intention_policy == "deny"
    assert loaded(agent_of({"default_intention_policy": "deny"}, dev=True)).default_intention_policy == "deny"


def test_an_api_on_the_network_is_served_with_a_warning() -> None:
    agent = agent_of({"client_addr": "0.0.0.0"}, dev=True)
    node = loaded(agent).node("web-1")
    assert (node.http_address, node.dns_address, node.grpc_address) == ("0.0.0.0", "0.0.0.0", "127.0.0.1")
    assert node.api_open_to_network
    assert "without ACLs" in agent.warnings[0]
    assert not agent_of(dev=True).warnings


def test_clients_are_served_at_several_addresses() -> None:
    agent = agent_of({"client_addr": "{{ GetPrivateIP }} 127.0.0.1", "addresses": {"dns": "127.0.0.1"}}, dev=True)
    node = loaded(agent).node(agent.node)
    assert (node.http_address, node.http_more_addresses) == ("127.0.0.1", ("10.0.0.5",))
    assert (node.dns_address, node.dns_more_addresses) == ("127.0.0.1", ())
    assert "plain HTTP at 10.0.0.5" in agent.warnings[0]
    agent = agent_of({"client_addr": "127.0.0.1 {{ GetPrivateIP }}", "ports": {"https": 1}}, dev=True)
    assert agent.tables["node"]["https_address"] == "10.0.0.5"


def test_a_node_leaves_on_termination_if_configured_to() -> None:
    client = agent_of({"leave_on_terminate": True, "encrypt": KEY, "retry_join": ["10.0.0.6"], "data_dir": "data"})
    assert client.tables["node"]["leave_on_terminate"]
    assert agent_of({"leave_on_terminate": True}, dev=True).tables["node"]["leave_on_terminate"]
    assert "leave_on_terminate" not in agent_of({}, dev=True).tables["node"]


def test_names_may_end_in_a_second_domain() -> None:
    assert loaded(agent_of({"alt_domain": "Corp.example."}, dev=True)).dns.alt_domain == "corp.example"


def test_sessions_may_be_shorter() -> None:
    assert loaded(agent_of({"session_ttl_min": "1s"}, dev=True)).limits.session_ttl_min_s == 1.0


def test_https_accepts_the_old_and_the_new_form() -> None:
    old = {"ports": {"https": 8501}, "cert_file": "a.pem", "key_file": "/k.pem", "ca_file": "ca.pem",
           "verify_incoming": True}  # fmt: skip
    new = {"ports": {"https": 8501}, "tls": {"defaults": {"cert_file": "x", "ca_file": "ca.pem"}, "https": {
        "cert_file": "a.pem", "key_file": "/k.pem", "verify_incoming": True}}}  # fmt: skip
    for config in (old, new):
        node = loaded(agent_of(config, dev=True)).node("web-1")
        assert (node.https_port, node.https_cert_file, node.https_key_file) == (8501, "/srv/a.pem", "/k.pem")
        assert node.https_client_ca_file == "/srv/ca.pem"
    own = agent_of({"ports": {"https": 8501}}, dev=True)
    assert own.own_https_certificate
    assert loaded(own).node("web-1").https_cert_file == "/srv/tls/web-1-https.pem"


@pytest.mark.parametrize(
    ("config", "said"),
    [
        ({"ports": {"htpp": 1}}, "ports.htpp: unknown key; did you mean 'http'?"),
        ({"datacentre": "x"}, "datacentre: unknown key; did you mean 'datacenter'?"),
        ({"ports": {"http": "8500"}}, "ports.http: must be a whole number"),
        ({"encrypt": "x"}, "encrypt: must be a key"),
        ({"log_level": "loud"}, "log_level: must be one of"),
        ({"node_name": "a b"}, "node_name: 'a b' must consist of"),
        ({"retry_join": ["provider=linode tag_name=x"]}, "retry_join: provider linode is not supported"),
        ({"service": {"name": "web", "port": "x"}}, "service 'web': "),
        (
            {"bind_addr": "0.0.0.0", "acl": {"enabled": True, "tokens": {"master": "short"}}},
            "acl.tokens.initial_management: must have",
        ),
        ({"ports": {"https": 1}, "verify_incoming": True}, "needs tls.https.ca_file"),
    ],
)
def test_unsupported_settings_are_rejected_by_name_with_an_alternative(config: dict[str, Any], said: str) -> None:
    assert said in problems_of(config)


@pytest.mark.parametrize(
    ("config", "said"),
    [
        ({"server": True, "bootstrap_expect": 1}, "data_dir: is missing"),
        ({"data_dir": "d", "retry_join": ["10.0.0.6"]}, "encrypt: is missing"),
        ({"data_dir": "d", "server": True}, "single-server cluster, set bootstrap_expect = 1"),
    ],
)
def test_an_agent_that_keeps_data_needs_a_cluster(config: dict[str, Any], said: str) -> None:
    assert said in problems_of(config, dev=False)


def test_errors_contain_no_secrets() -> None:
    assert "s3cret" not in problems_of({"encrypt": ["s3cret"], "acl": {"tokens": {"default": {"s3cret": 1}}}})


def test_values_without_effect_are_accepted() -> None:
    config = {"segments": None, "watches": [], "connect": {"ca_provider": "consul", "enabled": True},
              "disable_remote_exec": True, "telemetry": {"statsd_address": ""}}  # fmt: skip
    assert agent_of(config, dev=True)


def test_definitions_may_be_single_blocks() -> None:
    upstream = {"destination_name": "db", "local_bind_port": 9000}
    service = {
        "name": "web",
        "port": 80,
        "token": "t" * 32,
        "check": [{"ttl": "10s"}, {"tcp": "localhost:80", "interval": "5s"}],
        "connect": {"sidecar_service": {"proxy": {"upstreams": upstream}}},
    }
    (web,) = agent_of({"services": service}, dev=True).services
    assert [check.type() for check in web.definition.all_checks()] == ["ttl", "tcp"]
    assert web.token == "t" * 32
    assert web.definition.connect is not None
    assert web.definition.connect.sidecar_service is not None
    assert web.definition.connect.sidecar_service.proxy is not None
    assert web.definition.connect.sidecar_service.proxy.upstreams[0].destination_name == "db"


def test_files_are_merged_as_consul_merges_them() -> None:
    first = {"ports": {"http": 1, "dns": 2}, "service": {"name": "a"}, "retry_join": ["x"], "Datacenter": "one"}
    second = {"ports": {"dns": 3}, "service": [{"name": "b"}], "retry_join": ["y"], "datacenter": "two", "ui": True}
    assert merge([first, second]) == {
        "ports": {"http": 1, "dns": 3},
        "service": [{"name": "a"}, {"name": "b"}],
        "retry_join": ["x", "y"],
        "datacenter": "two",
        "ui": True,
    }


def test_the_cluster_file_is_valid_toml_for_any_strings() -> None:
    agent = agent_of({"node_meta": {"a b": 'quo"te\\ and ü'}}, dev=True)
    assert tomllib.loads(toml_of(tables_of(agent.sources(), agent.node)))["nodes"]["web-1"]["meta"] == {
        "a b": 'quo"te\\ and ü'
    }


def test_definitions_that_override_each_other_are_reported() -> None:
    web, disk = {"name": "web", "port": 80}, {"name": "disk", "ttl": "10s"}
    same = agent_of({"services": [web], "check": disk}, {"service": web, "checks": [disk]}, dev=True)
    assert not [text for text in same.warnings if "more than once" in text]
    other = agent_of({"services": [web, {**web, "port": 81}], "checks": [disk, {**disk, "ttl": "20s"}]}, dev=True)
    assert [text.partition(",")[0] for text in other.warnings] == [
        "service 'web' is defined more than once",
        "check 'disk' is defined more than once",
    ]


@pytest.mark.parametrize("name", ["app1.blue.example", "app_1", "10.0.0.5"])
def test_full_host_names_are_node_names(name: str) -> None:
    agent = agent_of({"node_name": name}, dev=True)
    assert loaded(agent).node(name).is_server
    joined = parse_config(
        join_settings(loaded(agent), [Member(name, "10.0.0.1:8300")], is_server=True), Path("/srv/cluster.toml")
    )
    assert list(joined.nodes) == [name]


def test_legacy_acl_keys_are_enforced() -> None:
    legacy = {
        "acl_datacenter": "dc1", "acl_default_policy": "deny", "acl_master_token": "root", "acl_token": "default",
        "acl_agent_token": "agent", "acl_down_policy": "deny", "acl_ttl": "10s",
    }  # fmt: skip
    agent = agent_of(legacy, dev=True)
    config = loaded(agent)
    assert (config.acl_enabled, config.acl_default_policy, config.default_intention_policy) == (True, "deny", "deny")
    assert (agent.initial_token, agent.tokens) == ("root", {"default": "default", "agent": "agent"})
    assert (config.acl_deny_offline_after_s, agent.warnings) == (10.0, ())
    disabled = {"acl": {"enabled": False}}
    assert loaded(agent_of(legacy | disabled, dev=True)).acl_enabled
    assert not loaded(agent_of(legacy, disabled, dev=True)).acl_enabled


@pytest.mark.parametrize("key", ["primary_datacenter", "acl_datacenter"])
def test_a_secondary_is_warned_about_its_initial_entries(key: str) -> None:
    acl = {"enabled": True, "enable_token_replication": True, "tokens": {"replication": "secret"}}
    config = {key: "dc1", "acl": acl, "config_entries": {"bootstrap": [{"Kind": "mesh"}]}}
    primary, secondary = (agent_of(config | {"datacenter": name}, dev=True) for name in ("dc1", "dc2"))
    assert (loaded(primary).primary_datacenter, loaded(secondary).primary_datacenter) == ("dc1", "dc1")
    assert not primary.warnings
    assert any("unless this datacenter is promoted" in text for text in secondary.warnings)
    assert "primary_datacenter" not in join_settings(loaded(secondary), (), is_server=False)
    assert "primary_datacenter" in join_settings(loaded(secondary), (), is_server=True)


@pytest.mark.parametrize("name", ["ca", "a/b", "..", "a b", "-a", "a" * 201])
def test_names_that_are_invalid_in_files_or_certificates_are_rejected(name: str) -> None:
    assert "set a name with -node" in problems_of({"node_name": name})


def test_settings_that_consul_starts_with_are_accepted() -> None:
    cluster_id = "11111111-2222-3333-4444-555555555555"
    client = agent_of(
        {
            "data_dir": "d",
            "encrypt": KEY,  # no server: it waits for agent/join
            "acl_enforce_version_8": True,
            "ports": {"https": 8501},
            "limits": {"http_max_conns_per_client": -1},
            "connect": {"ca_config": {"cluster_id": cluster_id}},
        }
    )
    assert any("HTTPS is not served at port 8501" in text for text in client.warnings)
    shared = {"nodes": {"s": {"role": "server", "http_port": 0, "dns_port": 0, "advertise_address": "10.0.0.9"}}}
    config = read_tables(
        tables_of((Source(Rank.LEARNED, "", flattened(shared)), *client.sources()), client.node),
        Path("/srv/cluster.toml"),
    )
    assert config.node("web-1").https_port == 0
    assert config.limits.http_connections_per_client_max == 1_000_000
    assert config.trust_domain == f"{cluster_id}.consul"


def test_files_alone_may_leave_the_cluster_to_flags() -> None:
    found = translate({"data_dir": "d"}, HOST, complete=False)
    assert any("no way to find its cluster" in text for text in found.warnings)
    assert "encrypt: is missing" in problems_of({"data_dir": "d"}, dev=False)


def test_a_block_may_be_a_list_of_one_and_the_last_spelling_of_a_key_wins() -> None:
    agent = agent_of(
        {"ports": [{"http": 9500}], "node_name": " n1 "}, {"Datacenter": "a"}, {"datacenter": "b"}, dev=True
    )
    assert (agent.node, agent.tables["node"]["http_port"], agent.tables["cluster"]["datacenter"]) == ("n1", 9500, "b")
    assert agent_of({"ports": {"http": 1, "HTTP": 2}}, dev=True).tables["node"]["http_port"] == 2


def test_federation_settings() -> None:
    key = base64.b64encode(bytes(32)).decode()
    server = {"server": True, "bootstrap": True, "bind_addr": "10.0.0.5", "data_dir": "/d", "node_name": "n1"}
    wan = {"retry_join_wan": ["a", "b:9302"], "start_join_wan": ["a"], "advertise_addr_wan": "192.0.2.5"}
    cluster = loaded(agent_of(server | wan | {"encrypt": key, "retry_interval_wan": "5s"}))
    assert (cluster.federation.retry_join, cluster.federation.retry_interval_s) == (("a", "b:9302"), 5.0)
    assert (cluster.node("n1").wan_port, cluster.node("n1").advertise_address_wan) == (8302, "192.0.2.5")

    alone = loaded(agent_of(server | {"encrypt": key}))
    assert (alone.node("n1").wan_port, alone.federation.open_on_loopback) == (0, False)
    assert not loaded(agent_of(server | {"ports": {"serf_wan": -1}})).federation.enabled
    assert alone.federation.dialable
    assert not loaded(agent_of(server | {"encrypt": key, "federation": {"dialable": False}})).federation.dialable
    assert loaded(agent_of(server | wan | {"bind_addr": "127.0.0.1"}, dev=True)).federation.open_on_loopback
    for dev in (False, True):
        with pytest.raises(ConfigErrors, match="retry_join_wan: needs `encrypt`"):
            agent_of(server | wan, dev=dev)


def test_wan_addresses_and_the_consul_fallback() -> None:
    fallback = {"address": "https://old.example:8501/", "ca_file": "/etc/ca.pem"}
    config = {
        "translate_wan_addrs": True,
        "tagged_addresses": {"wan_ipv6": "2001:db8::1"},
        "consul_fallback": fallback,
    }
    agent = agent_of(config, dev=True)
    cluster = loaded(agent)
    assert cluster.translate_wan_addrs
    assert cluster.node(agent.node).tagged_addresses == {"wan_ipv6": "2001:db8::1"}
    assert (cluster.consul_fallback.address, cluster.consul_fallback.ca_file) == (
        "https://old.example:8501",
        "/etc/ca.pem",
    )
    for address, message in (("old:8500", "must begin with https"), ("https://u:hunter2@old", "must be a URL")):
        with pytest.raises(ConfigErrors, match=message) as raised:
            loaded(agent_of({"consul_fallback": fallback | {"address": address}}, dev=True))
        assert "hunter2" not in str(raised.value)


def test_only_agents_with_all_addresses_on_loopback_join_without_a_key() -> None:
    client = {"data_dir": "d", "bind_addr": "127.0.0.2", "retry_join": ["127.0.0.1:8301"]}
    assert agent_of(client).joining.keyless
    assert agent_of({}, dev=True).joining.keyless
    for exposed in (
        {"bind_addr": "0.0.0.0"},
        {"advertise_addr": "10.0.0.5"},
        {"client_addr": "127.0.0.1 10.0.0.5"},
        {"addresses": {"dns": "0.0.0.0"}},
    ):
        assert "encrypt: is missing" in problems_of(client | exposed, dev=False), exposed
        assert not agent_of(exposed, dev=True).joining.keyless, exposed
    for address in ("10.0.0.6", "servers.example", "exec=list-servers"):
        assert "encrypt: is missing" in problems_of(client | {"retry_join": [address]}, dev=False)
    assert not agent_of(
        {"data_dir": "d", "bind_addr": "127.0.0.1", "server": True, "bootstrap": True}
    ).joining.keyless
