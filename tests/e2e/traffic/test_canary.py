"""Canary rollouts with the CLI, real agents, two calling sidecars and a gateway."""

import http.client
import itertools
import json
import sys
import threading
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from cli.local.cluster.ports import free_ports
from tests.support.apps.threads import QuietHandler, serving_http
from tests.support.gateways.requests import get
from tests.support.nodes.federation import federation
from tests.support.nodes.processes import Mesh, running
from tests.support.nodes.small_mesh import poll
from tests.support.promises import PATIENCE_S, wait_until
from tests.support.traffic.canary import HTTP, instance

pytestmark = pytest.mark.slow

USERS = 1000


def deploy(lictor: Mesh, stack: ExitStack, version: str, *, fails_every: int = 0) -> None:
    numbers = itertools.count(1)

    class Handler(QuietHandler):
        def do_GET(self) -> None:
            threading.Event().wait(0.03)  # the app's work, which outweighs the noise of a busy machine
            self.answer(503 if fails_every and next(numbers) % fails_every == 0 else 200, version.encode())

    port = stack.enter_context(serving_http(Handler))
    row = {"Name": "shop", "ID": version, "Port": port, "Meta": {"version": version}}
    lictor.api().put("/v1/agent/service/register", row)
    lictor.home(version)
    lictor.sidecar(version, 0, ["-service-id", version], {})


def start_callers(lictor: Mesh, stack: ExitStack) -> list[str]:
    (port,) = free_ports(8080, 1)
    for entry in (
        {"Kind": "service-defaults", "Name": "shop", "Protocol": "http"},
        {"Kind": "service-intentions", "Name": "shop", "Sources": [{"Name": "*", "Action": "allow"}]},
        {"Kind": "api-gateway", "Name": "edge", "Listeners": [{"Name": "web", "Port": port}]},
        {
            "Kind": "http-route",
            "Name": "r",
            "Parents": [{"Name": "edge"}],
            "Rules": [{"Services": [{"Name": "shop"}]}],
        },
    ):
        lictor.api().put("/v1/config", entry)
    stack.enter_context(running([sys.executable, "-m", "cli", "gateway", "edge"], env=lictor.environment()))
    addresses = [f"127.0.0.1:{port}"]
    for host in (0, 1):
        lictor.stand("web", f"web-{host}", upstreams="backend=shop", host=host)
        addresses.append(lictor.upstream(f"web-{host}", host=host))
    wait_until(lambda: all(get(f"http://{address}")[0] == 200 for address in addresses))
    return addresses


@contextmanager
def calling(addresses: list[str], threads: int = 12) -> Iterator[dict[int, list[str]]]:
    """Let the users call in turn, each time through another proxy. Yield the versions that each has reached."""
    reached: dict[int, list[str]] = defaultdict(list)
    is_done = threading.Event()

    def call(first_user: int) -> None:
        with ExitStack() as stack:
            proxies = [
                stack.enter_context(closing(http.client.HTTPConnection(a, timeout=PATIENCE_S))) for a in addresses
            ]
            for user in itertools.cycle(range(first_user, USERS, threads)):
                if is_done.is_set():
                    return
                proxy = proxies[(user + len(reached[user])) % len(proxies)]
                proxy.request("GET", "/", headers={"Cookie": f"session=user-{user}"})
                response = proxy.getresponse()
                reached[user].append(response.read().decode())
                assert response.status == 200, reached[user]

    with ThreadPoolExecutor(threads) as pool:
        results = pool.map(call, range(threads))
        try:
            yield reached
        finally:
            is_done.set()
        list(results)


def test_a_good_release_is_promoted_and_a_bad_one_rolled_back(lictor: Mesh) -> None:
    with ExitStack() as stack:
        deploy(lictor, stack, "v1")
        addresses = start_callers(lictor, stack)
        start = ("canary", "start", "shop", "-steps", "25,50,100", "-every", "1s", "-sticky", "cookie:session")
        assert "needs a healthy instance" in lictor.lictor(*start, "-to", "version=v2", "-min-calls", "200").stdout
        done = lictor.lictor("canary", "status", "shop", "-watch", "-timeout", "1ms", may_fail=True)
        assert (done.returncode, "the rollout continues" in done.stderr) == (1, True)
        assert "Steps: 25% 50% 100%" in lictor.lictor("canary", "status", "shop").stdout
        deploy(lictor, stack, "v2")
        with calling(addresses) as reached:
            assert "is promoted" in lictor.lictor("canary", "status", "shop", "-watch").stdout
            wait_until(lambda: len(reached) == USERS)
        assert all(versions == sorted(versions) for versions in reached.values())
        assert any(len(set(versions)) == 2 for versions in reached.values())

        routes = [{"Destination": {"NumRetries": 9, "RetryOnStatusCodes": [503]}}]
        lictor.api().put("/v1/config", {"Kind": "service-router", "Name": "shop", "Routes": routes})
        deploy(lictor, stack, "v3", fails_every=5)
        with calling(addresses[1:]):  # the retries hide every error from the users
            done = lictor.lictor(*start, "-to", "version=v3", "-watch", "-json", may_fail=True)
        status = json.loads(done.stdout.splitlines()[-1])
        assert (done.returncode, status["State"]) == (1, "rolled-back")
        assert "calls to the canary failed" in status["Reason"]
        assert status["Reason"] in json.dumps(lictor.api().get("/v1/mesh/status").json())
        wait_until(lambda: all(get(f"http://{item}") == (200, "v2") for item in addresses * 8))

        lictor.api().put("/v1/agent/service/deregister/v3")
        wait_until(lambda: not lictor.lictor("canary", "reset", "shop", may_fail=True).returncode)
        assert lictor.api().get("/v1/config/service-resolver").json() == []


async def test_a_rollout_belongs_to_the_primary_and_is_audited_and_backed_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.server.traffic.canary.leader.INTERVAL_S", 0.05)
    settings = 'primary_datacenter = "dc1"\n[audit_log]\nenabled = true'
    async with federation(tmp_path, datacenters=0) as fed:
        primary = fed.add("dc1", clients=1, acl=True, settings=settings)
        secondary = fed.add("dc2", join="dc1", acl=True, settings=settings)
        await primary.start()
        await secondary.start()
        await fed.wait_for_mesh()
        await primary.put("/v1/config", HTTP)
        await primary.put("/v1/catalog/register", instance("v1"))
        owner = await primary.put("/v1/acl/token", {"ServiceIdentities": [{"ServiceName": "shop"}]})
        path = "/v1/canary/shop"
        body = {"To": "version=v2"}
        assert (
            "-datacenter dc1"
            in (
                await poll(
                    lambda: secondary.request("PUT", path, body, token=primary.token),
                    lambda reply: reply.status == 400,
                )
            ).text
        )
        started = await secondary.put(f"{path}?dc=dc1", body, token=owner["SecretID"])
        assert "all federated datacenters" in started["Warnings"][0]

        backup = (await primary.request("GET", "/v1/snapshot")).body
        aborted = await primary.request("POST", path, {"Action": "abort"}, node="client-1", token=owner["SecretID"])
        assert aborted.json()["State"] == "rolled-back"
        await primary.put("/v1/snapshot", backup)
        await primary.put("/v1/catalog/register", instance("v2"))

        async def records() -> list[Any]:
            found = (await primary.get("/v1/operator/audit-log?object=canary/shop"))["Records"]
            found = [record for record in found if "Changes" in record]
            return found if len(found) == 3 else []

        reasons = {
            record["Changes"][0]["After"]["Reason"]: record["Actor"].get("AccessorID")
            for record in await poll(records)
        }
        assert reasons == {
            "started by an operator": owner["AccessorID"],
            "aborted by an operator": owner["AccessorID"],
            "the canary has a healthy instance": None,
        }
