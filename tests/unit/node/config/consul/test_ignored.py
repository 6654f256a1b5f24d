"""Settings that are accepted without effect are named in a warning."""

from pathlib import Path
from typing import Any

import pytest

from node.config.consul.keys import KEYS, RULES
from node.config.consul.this_host import this_host
from node.config.consul.translate import InvalidConsulConfig, translate
from tests.support.consul.agent_files import agent_of, loaded

FILES = {"cert_file": "/c.pem", "key_file": "/k.pem", "ca_file": "/ca.pem"}


@pytest.mark.parametrize(
    ("config", "key"),
    [
        ({"token_dirs": ["/etc/vault"]}, "token_dirs"),
        ({"acl": {"enabled": True, "down_policy": "allow"}}, "acl.down_policy"),
        ({"acl_down_policy": "allow"}, "acl.down_policy"),
        ({"acl": {"default_policy": "deny"}}, "acl.default_policy"),
        ({"acl_token": "a", "acl": {"tokens": {"default": "b"}}}, "acl_token"),
        ({"tls": {"grpc": {"verify_incoming": True}}, "ports": {"grpc": -1}}, "tls.grpc.verify_incoming"),
        (
            {"verify_incoming": True, "ports": {"grpc_tls": 8503}, "tls": {"grpc": FILES}},
            "tls.defaults.verify_incoming (for gRPC)",
        ),
        ({"connect": {"enabled": False}}, "connect.enabled"),
        ({"ui": False}, "ui_config.enabled"),
        ({"gossip_lan": {"probe_interval": "5s"}}, "gossip_lan.probe_interval"),
        ({"gossip_lan": {"probe_timeout": "soon"}}, "gossip_lan.probe_timeout"),
        ({"gossip_lan": {"suspicion_mult": 8}}, "gossip_lan.suspicion_mult"),
        ({"disable_host_node_id": False}, "disable_host_node_id"),
        ({"disable_coordinates": True}, "disable_coordinates"),
        ({"disable_http_unprintable_char_filter": True}, "disable_http_unprintable_char_filter"),
        ({"enable_debug": True}, "enable_debug"),
        ({"performance": {"rpc_hold_timeout": "30s"}}, "performance.rpc_hold_timeout"),
        ({"limits": {"grpc_max_conns_per_client": 500}}, "limits.grpc_max_conns_per_client"),
        ({"tls_min_version": "tls11", "ports": {"https": 8501}}, "tls.defaults.tls_min_version"),
        ({"gossip_wan": {"probe_timeout": "10s"}}, "gossip_wan.probe_timeout"),
        ({"max_query_time": "1m"}, "max_query_time"),
        ({"default_query_time": "300"}, "default_query_time"),
        ({"http_config": {"read_header_timeout": "0s"}}, "http_config.read_header_timeout"),
        ({"dns_config": {"recursor_strategy": "fastest"}}, "dns_config.recursor_strategy"),
    ],
)
def test_a_setting_without_effect_gets_a_warning(config: dict[str, Any], key: str) -> None:
    (warning,) = agent_of(config, dev=True).warnings
    assert warning.startswith(f"{key} has no effect: ")


SOCKET = {"addresses": {"http": "unix:///a"}}
SERVER = {"server": True, "bootstrap": True, "data_dir": "data", "bind_addr": "127.0.0.1"}
WAN = {"encrypt": "A" * 43 + "=", "retry_join_wan": ["10.1.0.1"]}
LOG = {"log_file": "/var/log/agent.log"}
SCRIPTS = {"enable_script_checks": True}


@pytest.mark.parametrize(
    ("differs", "same", "text"),
    [
        ({"domain": "mesh."}, {"domain": "Consul."}, "also answers for .consul"),
        ({"domain": "mesh"}, {"domain": "mesh", "alt_domain": "consul"}, "also answers for .consul"),
        ({"datacenter": "EU"}, {"datacenter": "eu"}, "Consul would use eu"),
        ({"session_ttl_min": "1s"}, {"session_ttl_min": "10000ms"}, "set it on the client agents too"),
        ({"default_query_time": "50s"}, {"default_query_time": "5m"}, "set it on the client agents too"),
        ({"addresses": {"http": "unix:///a unix:///b"}}, {"addresses": {"http": "unix:///a"}}, "not unix:///b"),
        (SOCKET | {"ports": {"http": -1}}, SOCKET, "does not close the Unix socket"),
        ({"limits": {"http_max_conns_per_client": 5}}, {"limits": {"http_max_conns_per_client": 500}}, "loopback"),
        ({"gossip_lan": {"probe_timeout": "3s"}}, {"gossip_lan": {"probe_timeout": "0.5s"}}, "liveness.node_ttl"),
        (WAN | {"retry_max_wan": 3}, WAN | {"retry_max_wan": 0}, "keeps running"),
        (WAN | {"start_join": ["10.0.0.6"]}, WAN | {"retry_join": ["10.0.0.6"]}, "keeps trying"),
        (LOG | {"log_rotate_duration": "0s"}, {"log_rotate_duration": "0s"}, "Consul would use 24h"),
        (SCRIPTS | {"enable_local_script_checks": False}, SCRIPTS, "enable_local_script_checks"),
        ({"dns_config": {"udp_answer_limit": 9}}, {"dns_config": {"udp_answer_limit": 8}}, "at most 8"),
    ],
)
def test_only_a_value_that_consul_treats_differently_gets_a_warning(
    differs: dict[str, Any], same: dict[str, Any], text: str
) -> None:
    (warning,) = agent_of(SERVER, differs).warnings
    assert text in warning
    assert agent_of(SERVER, same).warnings == ()


def test_zero_means_what_it_means_in_consul() -> None:
    config = {"reconnect_timeout": "0s", "limits": {"rpc_rate": 0}, "dns_config": {"recursor_timeout": "0s"}}
    zeros = loaded(agent_of(SERVER, config))
    defaults = loaded(agent_of(SERVER))
    assert (zeros.liveness, zeros.request_limits) == (defaults.liveness, defaults.request_limits)
    assert zeros.dns == defaults.dns


@pytest.mark.parametrize(
    ("table", "name", "value"),
    [
        ("", "max_query_time", "10m"),
        ("", "server_rejoin_age_max", "168h"),
        ("", "reconnect_timeout_wan", "72h"),
        ("", "rejoin_after_leave", False),
        ("", "disable_kv_key_validation", False),
        ("limits", "https_handshake_timeout", "5s"),
        ("limits", "rpc_max_conns_per_client", 100),
        ("limits", "http_max_request_body_size", 524288),
        ("gossip_wan", "probe_interval", "5s"),
        ("telemetry", "disable_hostname", False),
        ("telemetry", "prometheus_retention_time", "0s"),
        ("dns_config", "enable_additional_node_meta_txt", True),
    ],
)
def test_consuls_default_gets_a_note_and_no_warning(table: str, name: str, value: Any) -> None:
    agent = agent_of(SERVER, {table: {name: value}} if table else {name: value})
    assert agent.warnings == ()
    assert list(agent.notes.values()) == [[f"{table}.{name}".lstrip(".")]]


def test_certificates_in_a_subdirectory_of_ca_path_get_a_warning(tmp_path: Path) -> None:
    config = SERVER | {"ca_path": str(tmp_path)}
    for name in ("empty", "..data"):  # the second is from Kubernetes
        (tmp_path / name).mkdir()
    (tmp_path / "..data" / "ca.pem").touch()
    (tmp_path / "ca.pem").touch()
    assert translate(config, this_host()).warnings == ()
    (tmp_path / "empty" / "ca.pem").touch()
    (warning,) = translate(config, this_host()).warnings
    assert warning.startswith("tls.defaults.ca_path: the certificates in its subdirectories are not trusted")


VERIFIES = {"verify_incoming": True}
ALLOWS = {"enabled": True, "default_policy": "allow"}
TLS_PORT = {"ports": {"grpc": -1, "grpc_tls": 8503}}


@pytest.mark.parametrize(
    "config",
    [
        TLS_PORT | {"tls": {"grpc": FILES | VERIFIES}},
        TLS_PORT | {"tls": {"defaults": FILES | VERIFIES}},
        TLS_PORT | {"tls": {"grpc": FILES | VERIFIES}, "verify_incoming": False},
        {"ports": {**TLS_PORT["ports"], "http": -1}, "tls": {"grpc": FILES | VERIFIES}, "acl": ALLOWS},
    ],
)
def test_xds_requires_client_certificates_unless_acls_deny(config: dict[str, Any]) -> None:
    assert agent_of(config, dev=True).tables["node"]["grpc_tls_client_ca_file"] == "/ca.pem"
    with_acls = agent_of(config | {"acl": {"enabled": True, "default_policy": "deny"}}, dev=True)
    assert "grpc_tls_client_ca_file" not in with_acls.tables["node"]
    assert any("verify_incoming" in warning for warning in with_acls.warnings)


@pytest.mark.parametrize("table", ["grpc", "defaults"])
def test_xds_takes_a_token_where_the_api_gives_out_the_same_keys_for_one(table: str) -> None:
    config = TLS_PORT | {"tls": {table: FILES | VERIFIES}, "acl": ALLOWS}
    agent = agent_of(config, dev=True)
    assert "grpc_tls_client_ca_file" not in agent.tables["node"]
    assert any("verify_incoming" in warning and "ports.http" in warning for warning in agent.warnings)


def test_plaintext_xds_that_only_client_certificates_would_protect_is_an_error() -> None:
    config = {"ports": {"grpc": 8502}, "tls": {"grpc": VERIFIES}}
    with pytest.raises(InvalidConsulConfig, match=r"verify_incoming: ports\.grpc is plaintext"):
        agent_of(config, dev=True)
    for policy in ("allow", "deny"):
        warnings = agent_of(config | {"acl": {"enabled": True, "default_policy": policy}}, dev=True).warnings
        assert any(warning.startswith("tls.grpc.verify_incoming") for warning in warnings)


@pytest.mark.parametrize(
    "config",
    [
        TLS_PORT | {"tls": {"defaults": FILES | VERIFIES, "grpc": {"verify_incoming": False}}},
        TLS_PORT | FILES | VERIFIES,
        TLS_PORT | {"tls": {"grpc": VERIFIES}},  # without a certificate, the port serves only peers
        {"ports": {"grpc": 8502}, "tls": {"defaults": FILES | VERIFIES}},
    ],
)
def test_xds_that_consul_leaves_open_or_that_is_not_served_needs_no_acls(config: dict[str, Any]) -> None:
    assert "grpc_tls_client_ca_file" not in agent_of(config, dev=True).tables["node"]


def test_values_that_match_existing_behaviour_get_no_warning() -> None:
    acl = {"enabled": True, "default_policy": "deny", "down_policy": "extend-cache", "enable_token_persistence": True}
    config = {"audit": {"enabled": False}, "connect": {"enabled": True}, "ui": True, "acl": acl}
    assert agent_of(config, dev=True).warnings == ()


def test_no_key_has_two_rules() -> None:
    names = [spec.partition(":")[0] for group in RULES.values() for specs in group.values() for spec in specs.split()]
    assert len(names) == len(set(names))
    assert all(KEYS[name].handling != "copied" for name in names)
    assert len(KEYS) - len(names) == sum(key.handling == "copied" for key in KEYS.values())
