"""Two datacenters that `lictor setup` has made."""

import socketserver
from pathlib import Path

import pytest

from tests.support.apps.threads import serving
from tests.support.nodes.set_up_hosts import SetUpHost, set_up_hosts
from tests.support.nodes.setup_calls import Echo, is_allowed, resolves
from tests.support.ports import free_ports
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow


def federate(first: SetUpHost, second: SetUpHost) -> str:
    first.shell("lictor join-token create -role datacenter >wan.token")
    return second.shell(f"lictor join -wan -join-token-file {first.home}/wan.token 127.0.0.1:{first.rpc_port}")


def test_they_federate_without_further_steps(tmp_path: Path) -> None:
    with (
        set_up_hosts(tmp_path, "one", "two", "web") as (one, two, web),
        serving(socketserver.ThreadingTCPServer(("127.0.0.1", 0), Echo)) as app_port,
    ):
        port, api_sidecar, web_sidecar = free_ports(3)
        one.set_up_server()
        two.set_up_server("-datacenter dc2")
        two.shell(f"lictor services add api -port {app_port} -sidecar-port {api_sidecar}")
        one.shell("lictor join-token create -services web >join.token")
        web.join(one.home / "join.token")
        assert "replicates its ACLs and intentions from dc1" in federate(one, two)
        secondary = two.api(two.token("management"))
        wait_until(lambda: secondary.get("/v1/acl/token/self").json()["Local"])
        two.shell("lictor intentions create web api")
        web.shell(f"lictor services add web -upstream api@dc2:{port} -sidecar-port {web_sidecar}")
        wait_until(lambda: is_allowed(port))
        wait_until(lambda: resolves(web, "api.service.dc2.consul"))
        wait_until(lambda: resolves(two, "web.service.dc1.consul"))

        def status(token: str, path: str) -> int:
            return web.api(token).get(path, {"dc": "dc2"}, accepted=(403,)).status

        primary = one.api(one.token("management"))
        grant = {"Local": True, "TemplatedPolicies": [{"TemplateName": "builtin/dns"}]}
        assert status(primary.put("/v1/acl/token", grant).json()["SecretID"], "/v1/catalog/services") == 403
        token = web.token("service/web")
        assert (status(token, "/v1/catalog/services"), status(token, "/v1/kv/key")) == (200, 403)
        accessor_id = one.api(token).get("/v1/acl/token/self").json()["AccessorID"]
        primary.write("DELETE", f"/v1/acl/token/{accessor_id}")
        wait_until(lambda: status(token, "/v1/catalog/services") == 403)


def test_a_datacenter_with_intentions_keeps_them(tmp_path: Path) -> None:
    with set_up_hosts(tmp_path, "one", "two") as (one, two):
        one.set_up_server()
        two.set_up_server("-datacenter dc2")
        two.shell("lictor intentions create web api")
        assert "keeps its own ACLs" in federate(one, two)
        assert "web" in two.shell("lictor intentions create shop api; lictor intentions list")
        wait_until(lambda: resolves(one, "consul.service.dc2.consul"))


def test_replication_resumes_from_a_restored_primary(tmp_path: Path) -> None:
    with set_up_hosts(tmp_path, "one", "two") as (one, two):
        one.set_up_server()
        two.set_up_server("-datacenter dc2")
        federate(one, two)
        one.shell("lictor intentions create web api; lictor snapshot save -encrypt backup.snap")
        secondary = two.api(two.token("management"))
        wait_until(lambda: secondary.get("/v1/connect/intentions").json())
        one.stop()
        one.shell("rm -r lictor")
        one.set_up_server("-restore backup.snap")
        two.shell("lictor force-leave -wan dc1")
        federate(two, one)
        one.shell("lictor intentions create shop api")
        wait_until(lambda: len(secondary.get("/v1/connect/intentions").json()) == 2)
