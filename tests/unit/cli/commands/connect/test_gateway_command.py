"""``connect envoy -gateway`` reports flags that do not apply to a gateway."""

import json
import os

import pytest

from cli.commands.connect.forward_proxy import forward_proxy_from_args
from cli.commands.connect.mesh_gateway import listen_addresses
from cli.errors import UserFacingError
from cli.main import main
from cli.terminal.flags import Args
from proxy.clusters.external.forward_proxy import ForwardProxy
from tests.support.api.fake_agent import LICTOR_VERSION, agent

GATEWAY = ["connect", "envoy", "-gateway"]


@pytest.mark.parametrize(
    ("typed", "said"),
    [
        (["api", "-register", "-sidecar-for", "web-1"], "-sidecar-for applies only to sidecars"),
        (["api", "-register", "-bootstrap"], "omit -bootstrap"),
        (["near", "-register"], "must be api, ingress, terminating or mesh"),
        (["mesh", "-register", "-bind-address", "10.0.0.1:8443"], "expected NAME=IP:PORT"),
        (["mesh", "-register", "-address", "10.0.0.1:http"], "expected HOST:PORT"),
        (["api", "-prometheus-backend-port", "20100"], "ignoring -prometheus-backend-port"),
        (["api"], "needs -register"),
    ],
)
def test_unused_flags_are_reported(typed: list[str], said: str, capsys: pytest.CaptureFixture[str]) -> None:
    with agent(lambda *_: (200, b"{}"), LICTOR_VERSION) as fake:
        assert main([*GATEWAY, *typed, "-http-addr", fake.address]) == 2
    assert said in capsys.readouterr().err


def test_the_bootstrap_of_the_only_gateway_names_the_command_to_run(capsys: pytest.CaptureFixture[str]) -> None:
    gateway = {"ID": "edge", "Kind": "api-gateway"}
    replies = {"/v1/agent/services": {"edge": gateway, "web": {}}, "/v1/agent/service/edge": gateway}
    with agent(lambda _, path: (200, json.dumps(replies[path]).encode()), LICTOR_VERSION) as fake:
        assert main([*GATEWAY, "api", "-bootstrap", "-http-addr", fake.address]) == 0
    printed = capsys.readouterr()
    (advice, _), (_, content) = json.loads(printed.out).items()
    assert "lictor gateway -bootstrap-file" in advice
    assert (content["id"], advice in printed.err) == ("edge", True)


def forward_proxy(**flags: str) -> ForwardProxy | None:
    return forward_proxy_from_args(Args({name.replace("_", "-"): text for name, text in flags.items()}, (), ()))


def test_the_forward_proxy_is_used_only_if_it_is_set_for_lictor(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HTTPS_PROXY", "http://other:1")
    monkeypatch.setenv("no_proxy", "a.test")
    assert forward_proxy() is None
    monkeypatch.setenv("LICTOR_FORWARD_PROXY", "http://user:s3cret@proxy:3128")
    assert forward_proxy() == ForwardProxy("proxy", 3128, "a.test", "user:s3cret")
    assert forward_proxy(forward_proxy="flag:8080", no_proxy="") == ForwardProxy("flag", 8080)


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        ({"forward_proxy": "http://user:s3cret@proxy"}, "must not contain credentials"),
        ({"forward_proxy": "https://user:s3cret@proxy"}, "must start with http://"),
        ({"no_proxy": "a.test"}, "-no-proxy: set the proxy's URL"),
        ({"forward_proxy": "proxy", "no_proxy": "10.*"}, "is not a domain"),
        ({"forward_proxy": "proxy", "no_proxy": "", "forward_proxy_credentials": os.devnull}, "USER:PASSWORD"),
    ],
)
def test_unusable_forward_proxy_flags_are_rejected(flags: dict[str, str], error: str) -> None:
    with pytest.raises(UserFacingError, match=error) as raised:
        forward_proxy(**flags)
    assert "s3cret" not in str(raised.value)


@pytest.mark.parametrize(("wan", "host"), [("203.0.113.5", "0.0.0.0"), ("2001:db8::5", "::")])
def test_a_mesh_gateway_listens_in_the_family_of_its_wan_address(wan: str, host: str) -> None:
    row = {"Address": "", "ID": "gw", "Port": 8443, "TaggedAddresses": {"wan": {"Address": wan, "Port": 8443}}}
    assert listen_addresses(row, "10.0.0.1") == ((host, 8443),)
