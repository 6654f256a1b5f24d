"""What Consul starts with, Lictor starts with, unless that would leave the cluster open or misroute traffic."""

from typing import Any

import pytest
from msgspec.structs import replace

from cli.terminal.input.hcl_entry import hcl_to_dict
from node.config.consul.agent import ConsulAgent
from node.config.consul.merge import merge
from node.config.consul.translate import DEV, translate
from node.config.trusted_network import VARIABLE
from raftstate.model.values.input_warnings import WarningsTo, lenient
from tests.support.consul.agent_files import HOST, loaded, problems_of


def start(text: str, *, trusted: bool = False) -> tuple[ConsulAgent, str]:
    """Read a file as an agent does; return the result, and its notes and warnings."""
    messages: list[str] = []
    with lenient(), WarningsTo(messages.append):
        agent = translate(merge([DEV, hcl_to_dict(text)]), replace(HOST, trusts_network=trusted), dev=True)
    loaded(agent)
    return agent, "\n".join((*messages, *agent.warnings, *(f"{keys}: {why}" for why, keys in agent.notes.items())))


def service(text: str) -> str:
    return f'service {{ name = "web" port = 80 {text} }}'


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('log_level = "info" log_level = "off"', "log_level is given twice; the last value is used"),
        ("snapshot_agent { interval = 1 }", "lictor snapshot agent"),
        ('server = true connect { ca_provider = "vault" }', "connect.ca_provider has no effect: invalid Vault"),
        ('connect { ca_provider = "aws-pca" }', "connect.ca_provider has no effect"),
        ('connect { ca_config { RootPKIPath = "pki" } }', "connect.ca_config.RootPKIPath"),
        ('telemetry { statsd_address = "a:1" }', "metrics are not pushed"),
        ('telemetry { "disable_compat_1.9" = true }', "telemetry.disable_compat_1.9"),
        ('tls_min_version = "tls13" tls_cipher_suites = "a"', "the listeners require TLS 1.3"),
        ('http_config { response_headers { A = "b" } }', "the API adds no headers"),
        ('primary_gateways = ["a"]', "Set retry_join_wan"),
        ("dns_config { udp_answer_limit = 0 }", "out of range, so 1 is used"),
        ("limits { kv_max_value_size = 104857600 }", "limited to 8 MiB"),
        ('client_addr = "127.0.0.1 ::1" ports { https = 8501 grpc = -1 }', "HTTPS is served on a single address"),
        (service('check { ttl = "1s" status = "failing" }'), "counts as critical"),
        (service('check { tcp = "localhost" interval = "1s" }'), "is not HOST:PORT. The check will always fail"),
        ('service { name = "web" socket_path = "/run/web" }', "registered without it"),
        (service('check { ttl = "1s" token = "other" }'), "registered with that service's token"),
        (service('connect { sidecar_service { token = "other" } }'), "registered with that service's token"),
        (service("connect { sidecar_service { proxy { expose { port = 1 } } } }"), "proxy.expose.port"),
    ],
)
def test_a_setting_that_does_not_apply_gets_one_message(text: str, message: str) -> None:
    (line,) = start(text)[1].splitlines()
    assert message in line


def test_settings_are_adapted_as_consul_reads_them() -> None:
    agent, _ = start(
        'recursors = ["10.0.0.1"] recursors = ["10.0.0.2"] connect { ca_config { LeafCertTTL = "1h" } }'
        + service("""checks = [{ args = ["true"] docker_container_id = "db" shell = "sh" interval = "1s" },
                               { tcp = "a:1" http = "http://a" interval = "1s" status = "failing" }]""")
    )
    config, (docker, both) = loaded(agent), agent.services[0].definition.checks
    assert (len(config.dns.recursors), config.leaf_ttl_s) == (2, 3600)
    assert (docker.args, both.type(), both.status) == (("docker", "exec", "db", "true"), "http", "")


@pytest.mark.parametrize(
    ("config", "problem"),
    [
        ({"http_config": {"block_endpoints": ["/v1/kv"]}}, "http_config.block_endpoints: is not supported"),
        ({"auto_config": {"enabled": True}}, "auto_config.enabled: is not supported"),
        ({"service": {"name": "a", "socket_path": "/a", "connect": {"sidecar_service": {}}}}, "SocketPath is not"),
    ],
)
def test_a_setting_that_protects_or_routes_is_rejected(config: dict[str, Any], problem: str) -> None:
    assert problem in problems_of(config)


@pytest.mark.parametrize(
    ("policy", "trusted", "plaintext", "tls"),
    [("allow", False, "127.0.0.1", "127.0.0.1"), ("deny", False, "127.0.0.1", "0.0.0.0"),
     ("allow", True, "0.0.0.0", "0.0.0.0")],
)  # fmt: skip
def test_xds_leaves_loopback_only_with_tls_and_acls_or_on_a_trusted_network(
    policy: str, trusted: bool, plaintext: str, tls: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(VARIABLE, "1" if trusted else "")
    agent, messages = start(
        f'client_addr = "0.0.0.0" acl {{ enabled = true default_policy = "{policy}" }} ports {{ grpc_tls = 8503 }}'
        'tls { grpc { cert_file = "a" key_file = "b" } }',
        trusted=trusted,
    )
    config = loaded(agent)
    for name, address in (("grpc", plaintext), ("grpc_tls", tls)):
        assert config.xds_addresses(config.node(agent.node), tls=name == "grpc_tls") == (address,)
        assert (f"ports.{name}: xDS sends private keys" in messages) == (address == "127.0.0.1")
    assert VARIABLE in messages


def test_each_refusal_that_the_switch_lifts_names_it() -> None:
    acl = {"enabled": True, "tokens": {"initial_management": "root"}}
    config = {"server": True, "bootstrap_expect": 3, "data_dir": "d", "retry_join_wan": ["a"], "acl": acl}
    problems = problems_of(config, dev=False).splitlines()
    assert len(problems) == 3
    assert all(VARIABLE in problem for problem in problems)
    assert translate(merge([config]), replace(HOST, trusts_network=True)).joining.trusts_network


@pytest.mark.parametrize(
    "text",
    [
        'recursors = ["", " "]',
        'retry_join = [""] start_join = [""] retry_join_wan = [""]',
        'telemetry { dogstatsd_tags = [""] }',
        "acl = [] node_meta = [] dns_config { service_ttl = [] }",
        'autopilot { last_contact_threshold = "" }',
        'connect { ca_config { csr_max_per_second = "" } }',
        'encrypt = "" node_name = "" advertise_addr = "" alt_domain = "" datacenter = ""',
    ],
)
def test_the_empty_values_of_a_template_change_nothing(text: str) -> None:
    assert start(text) == start("")


def test_empty_values_next_to_others() -> None:
    text = 'recursors = ["", "192.0.2.1"] node_meta { rack = "" } tagged_addresses { wan = "" }'
    agent, _ = start(f"{text} {service('meta = []')}")
    assert loaded(agent).dns.recursors == ("192.0.2.1",)


def test_the_dns_names_of_the_api_can_be_listed() -> None:
    agent, messages = start('http_allowed_hosts = ["Consul.Example.com."]')
    assert (loaded(agent).http_allowed_hosts, messages) == (("consul.example.com",), "")


def test_the_keys_of_consul_2_1_are_known() -> None:
    _, messages = start('feature_gates { bootstrap = { "a-b" = true } } global_registry { enabled = false }')
    assert len(messages.splitlines()) == 2
