"""Load balancers in front of a gateway: which are trusted, and which client address is logged."""

import json
from pathlib import Path

import msgspec
import pytest

from proxy.net.trusted_proxies import TrustedProxies, normalize_address
from raftstate.entries import BadEntry, check_entry
from raftstate.model.proxy.sidecar import GatewayListener
from tests.support.apps.threads import serving_http
from tests.support.gateways.ingress import Mirror, gateway, to_all
from tests.support.promises import eventually
from tests.support.sidecars.agentless import Mesh

VERSIONS = ["--http1.1", "--http2-prior-knowledge"]


@pytest.mark.parametrize(
    ("said", "client"),
    [
        ([], "10.0.0.1"),
        ([b"203.0.113.7"], "203.0.113.7"),
        ([b"1.1.1.1, 203.0.113.7"], "203.0.113.7"),
        ([b"1.1.1.1", b"203.0.113.7, 10.0.0.2"], "203.0.113.7"),
        ([b"203.0.113.7:5555"], "203.0.113.7"),
        ([b'"[2001:db8::1]:443"'], "2001:db8::1"),
        ([b"::ffff:203.0.113.7"], "203.0.113.7"),
        ([b"1.1.1.1, unknown, 10.0.0.2"], "10.0.0.2"),
        ([b"10.0.0.3, 10.0.0.2"], "10.0.0.3"),
    ],
)
def test_only_addresses_appended_by_trusted_proxies_are_trusted(said: list[bytes], client: str) -> None:
    assert TrustedProxies(("10.0.0.0/8",)).client(said, "10.0.0.1") == client


def test_networks_are_accepted_in_common_notations() -> None:
    trusted = TrustedProxies(("10.1.2.3/8", "2001:db8::/32", "192.0.2.1"))
    assert "10.9.9.9" in trusted
    assert "::ffff:10.9.9.9" in trusted
    assert "2001:db8::9" in trusted
    assert "192.0.2.2" not in trusted
    assert "" not in trusted
    assert normalize_address(" 10.0.0.1:80 ") == "10.0.0.1"
    listener = {"Name": "web", "Port": 8080, "TrustedProxies": ["10.1.2.3/8", "lb.example"]}
    with pytest.raises(BadEntry, match=r"lb\.example"):
        check_entry("api-gateway", "edge", {"Listeners": [listener]})


@pytest.mark.external
@pytest.mark.parametrize("version", VERSIONS)
async def test_a_load_balancers_client_addresses_are_used_and_logged(version: str, tmp_path: Path) -> None:
    log = tmp_path / "calls.log"
    with serving_http(Mirror) as port:
        async with Mesh() as mesh:
            site = await mesh.member("site", "site-1", port=port)
            await site.allow("edge")
            async with gateway(mesh, access_log=str(log)) as edge:
                claims = ("-H", "X-Forwarded-For: 1.1.1.1, 203.0.113.7", "-H", "X-Forwarded-Proto: https")
                routes = {("http-route", "site"): to_all("site", "/shop")}
                for trusted, client, scheme in (((), "127.0.0.1", "http"), (("127.0.0.1",), "203.0.113.7", "https")):
                    listener = GatewayListener(trusted_proxies=trusted)
                    await edge.serve(routes, {"site": site}, listener)
                    code, _, body = await edge.curl("/shop", version, *claims)
                    heads = json.loads(body)["headers"]
                    assert (code, heads["x-forwarded-for"], heads["x-forwarded-proto"]) == (200, client, scheme)
                assert (await edge.curl("/elsewhere", version, *claims))[0] == 404
                await eventually(lambda: log.exists() and log.read_bytes().count(b"\n") == 3)
    lines = [json.loads(line) for line in log.read_bytes().splitlines()]
    assert [line["client"] for line in lines] == ["127.0.0.1", "203.0.113.7", "203.0.113.7"]
    assert {line["host"] for line in lines} == {f"shop.example:{edge.port}"}
    assert [bool(line["reason"]) for line in lines] == [False, False, True]


@pytest.mark.external
async def test_the_log_has_tcp_client_addresses(tmp_path: Path) -> None:
    log = tmp_path / "calls.log"
    with serving_http(Mirror) as port:
        async with Mesh() as mesh:
            site = await mesh.member("site", "site-1", port=port)
            me = site.sidecar.config.self
            assert me is not None
            await site.push(self=msgspec.structs.replace(me, protocol="tcp"))
            await site.allow("edge")
            async with gateway(mesh, access_log=str(log)) as edge:
                route = {"Parents": [{"Kind": "api-gateway", "Name": "edge"}], "Services": [{"Name": "site"}]}
                await edge.serve({("tcp-route", "site"): route}, {"site": site}, protocol="tcp")
                assert (await edge.curl("/x"))[0] == 200
                await eventually(lambda: log.exists() and log.read_bytes().count(b"\n") == 1)
    (line,) = map(json.loads, log.read_bytes().splitlines())
    assert (line["protocol"], line["client"], line["instance"]) == ("tcp", "127.0.0.1", "site-1")
