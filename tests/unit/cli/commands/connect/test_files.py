"""Parsing upstream specs and proxy.json, with one clear error for invalid input."""

import json
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cli.commands.connect.proxyfile import parse_proxy_file, read_proxy_file, select_service
from cli.errors import UsageError
from node.processes.sidecar.run import SidecarPlan
from node.processes.sidecar.service import ProxyService
from node.processes.sidecar.upstreams import UpstreamSpec, environment, merge, parse_upstreams, shell_exports
from proxy.roles.options import BoundPorts


@pytest.mark.parametrize(
    ("text", "specs"),
    [
        ("backend:8080", [UpstreamSpec("backend", port=8080)]),
        ("backend", [UpstreamSpec("backend")]),
        ("db=postgres", [UpstreamSpec("db", "postgres")]),
        ("db=postgres:5432, cache:6379", [UpstreamSpec("db", "postgres", 5432), UpstreamSpec("cache", port=6379)]),
        ("db=postgres:admin", [UpstreamSpec("db", "postgres", port_name="admin")]),
        ("", []),
    ],
)
def test_upstreams(text: str, specs: list[UpstreamSpec]) -> None:
    assert list(parse_upstreams(text)) == specs


@pytest.mark.parametrize("text", ["a:B!", "a:0", "a:70000", "=x", "a=:1", ":80", "a b", "a=b=c", "a:1:2", "-a"])
def test_errors_name_the_invalid_upstream(text: str) -> None:
    with pytest.raises(UsageError) as error:
        parse_upstreams(text)
    assert repr(text) in str(error.value)


def test_variable_names() -> None:
    assert UpstreamSpec("user-db.v2").variable == "USER_DB_V2"


def test_a_service_with_a_non_ascii_name_can_be_an_upstream() -> None:
    (spec,) = parse_upstreams("платежи:8080")
    assert environment({spec.name: "localhost:21000"})["ПЛАТЕЖИ_ADDR"] == "localhost:21000"
    lines = shell_exports(environment({spec.name: "localhost:21000", "db": "localhost:21001"}))
    assert lines[0].startswith("# ПЛАТЕЖИ_ADDR=localhost:21000")
    assert lines[2] == "export DB_ADDR=localhost:21001"


def test_merge_rejects_conflicts_and_combines_duplicates() -> None:
    flag, file = UpstreamSpec("backend", port=8080), UpstreamSpec("backend", port=8080, bind_port=21005)
    assert merge((flag,), (file,)) == (file,)
    with pytest.raises(UsageError, match="BACKEND_ADDR"):
        merge((flag,), (UpstreamSpec("backend", "other"),))
    with pytest.raises(UsageError, match="A_B_ADDR"):
        merge((UpstreamSpec("a-b"),), (UpstreamSpec("a.b"),))


@given(st.text(max_size=30))
def test_any_text_gives_specs_or_a_usage_error(text: str) -> None:
    try:
        specs = parse_upstreams(text)
    except UsageError:
        return
    assert parse_upstreams(",".join(map(str, specs))) == specs


def test_merge_keeps_file_settings_alongside_the_flag() -> None:
    flag, file = UpstreamSpec("backend"), UpstreamSpec("backend", config={"locality": "zone"})
    assert merge((flag,), (file,)) == merge((file,), (flag,)) == (file,)


def _file(*services: Any) -> str:
    return json.dumps({"services": list(services)})


def test_the_walkthroughs_file() -> None:
    assert parse_proxy_file(_file({"name": "echo-server", "port": 8080}), "p") == (ProxyService("echo-server", 8080),)


def test_an_upstream_can_have_connection_settings() -> None:
    config = {"locality": "node", "slow_start_ms": 5000, "limits": {"max_connections": 10}}
    text = _file({"name": "web", "port": 80, "upstreams": [{"name": "db", "config": config}]})
    (service,) = parse_proxy_file(text, "p")
    assert service.upstreams == (UpstreamSpec("db", config=config),)
    plan = SidecarPlan("web", "web-1", 80, upstreams=service.upstreams)
    (row,) = plan.definition(BoundPorts(20000, {"db": 21000}))["Proxy"]["Upstreams"]
    assert row["Config"] == config


@pytest.mark.parametrize(
    ("config", "told"),
    [
        ([], "config: must be an object"),
        ({"localty": "zone"}, "config: localty (known: "),
        ({"locality": "rack"}, "config: locality: 'rack' must be node or zone"),
        ({"slow_start_ms": "5s"}, "config: slow_start_ms: '5s' must be a number of 0 or more"),
        ({"load_balancer": "luck"}, "config: load_balancer: 'luck' must be one of least_request"),
        ({"limits": 3}, "config: limits: it must be an object"),
    ],
)
def test_upstream_settings_are_validated(config: Any, told: str) -> None:
    with pytest.raises(UsageError) as error:
        parse_proxy_file(_file({"name": "web", "port": 80, "upstreams": [{"name": "db", "config": config}]}), "p")
    assert str(error.value).startswith(f"p: services[0].upstreams[0].{told}")


def test_the_longer_form() -> None:
    text = _file(
        {
            "name": "web", "port": 80, "id": "web-1", "protocol": "http", "public_port": 20005, "workers": 2,
            "upstreams": [{"name": "db", "service": "postgres", "port": 5432, "bind_port": 21007}, "cache:6379"],
        }
    )  # fmt: skip
    (service,) = parse_proxy_file(text, "p")
    assert service.upstreams == (UpstreamSpec("db", "postgres", 5432, 21007), UpstreamSpec("cache", port=6379))
    assert (service.id, service.protocol, service.public_port) == ("web-1", "http", 20005)
    assert service.workers == 2


def test_listen_and_advertised_addresses() -> None:
    addresses = {"app_address": "::1", "public_address": "10.0.0.5", "bind_address": "172.17.0.2", "bind_port": 20100}
    upstream = {"name": "db", "bind_address": "::1"}
    (service,) = parse_proxy_file(_file({"name": "web", "port": 80, **addresses, "upstreams": [upstream]}), "p")
    assert (service.app_address, service.public_address) == ("::1", "10.0.0.5")
    assert service.config == {"bind_address": "172.17.0.2", "bind_port": 20100}
    assert service.upstreams == (UpstreamSpec("db", bind_address="::1"),)


@pytest.mark.parametrize(
    ("text", "part"),
    [
        (_file({"name": "a", "app_address": "db.local"}), "app_address: must be an IP address, not 'db.local'"),
        (
            _file({"name": "a", "upstreams": [{"name": "b", "bind_address": "0.0.0.0"}]}),
            "upstreams[0].bind_address: must be a loopback address",
        ),
        (_file({"name": "a", "prot": 1}), "services[0].prot: unknown key. Did you mean 'port'?"),
        (_file({"name": "a", "port": "80"}), 'services[0].port: must be a port from 0 to 65535, not "80"'),
        (_file({"name": "a", "port": True}), "services[0].port"),
        (_file({"name": "a", "port": -1}), "not -1"),
        (_file({"port": 1}), "services[0].name: is missing"),
        (_file({"name": "a", "protocol": "smtp"}), "services[0].protocol: must be one of tcp, http, http2, grpc"),
        (_file({"name": "a", "upstreams": [{"name": "b", "bind": 1}]}), "services[0].upstreams[0].bind: unknown key"),
        (_file({"name": "a", "upstreams": {}}), "services[0].upstreams: must be a list"),
        (_file({"name": "a", "workers": 0}), "services[0].workers: must be a number from 1 to 64, not 0"),
        ('{"services": [], "x": 1}', "x: unknown key"),
        ("[]", "must be an object"),
        ("{", "is not JSON"),
    ],
)
def test_errors_name_the_key_path(text: str, part: str) -> None:
    with pytest.raises(UsageError) as error:
        parse_proxy_file(text, "proxy.json")
    assert part in str(error.value)
    assert str(error.value).startswith("proxy.json")
    assert "\n" not in str(error.value)


def test_all_errors_at_once() -> None:
    with pytest.raises(UsageError) as error:
        parse_proxy_file(_file({"name": "", "port": 99999, "zone": 1}), "p")
    assert all(part in str(error.value) for part in ("services[0].name", "services[0].port", "services[0].zone"))


def test_a_missing_file_says_what_to_write(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="Create it before starting the sidecar"):
        read_proxy_file(str(tmp_path / "proxy.json"))


_KEYS = st.sampled_from(["services", "name", "port", "upstreams", "x"])
_LEAVES = st.none() | st.booleans() | st.integers() | st.text(max_size=5)


@given(st.recursive(_LEAVES, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(_KEYS, inner)))
def test_any_json_gives_services_or_a_usage_error(value: Any) -> None:
    try:
        services = parse_proxy_file(json.dumps(value), "p")
    except UsageError:
        return
    assert all(service.name for service in services)


def test_choose_by_name_and_id() -> None:
    web, api = ProxyService("web", 80), ProxyService("api", 81, id="api-1")
    assert select_service((web, api), "api", "", "p") is api
    assert select_service((web,), "", "web-1", "p") is web
    with pytest.raises(UsageError, match="conflicts with the flags"):
        select_service((web,), "echo-server", "", "p")
    with pytest.raises(UsageError, match="several services"):
        select_service((web, ProxyService("web", 90)), "web", "", "p")
