"""An instance that leaves finishes its calls, and only a denial cuts them, with both kinds of sidecar."""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.server import ThreadingHTTPServer
from typing import Any

import pytest

from node.waiting import polls
from proxy.config.configuration import GRACE_PERIOD_S
from tests.support.apps.threads import serving
from tests.support.envoy.calls import Stream
from tests.support.envoy.sidecars import (
    ENVOY,
    GREETING,
    LICTOR,
    TIMEOUT_S,
    Line,
    allow,
    call,
    echo,
    forbid,
    http_call,
    revoke,
    stand,
    upstream,
)
from tests.support.envoy.workloads import StreamingApp
from tests.support.nodes.processes import Mesh
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow
with_both_proxies = pytest.mark.parametrize("kind", [LICTOR, ENVOY])

CUT_S = GRACE_PERIOD_S + 1.0
"""Long enough for either proxy to close a connection that it is going to close."""


@contextmanager
def connected(address: str) -> Iterator[Line]:
    wait_until(lambda: call(address), TIMEOUT_S)
    with closing(Line(address)) as line:
        assert line.hear() == GREETING
        yield line


@contextmanager
def shop_and_store(stage: Mesh, kind: str, *store_flags: str) -> Iterator[str]:
    """Run ``shop-1`` and ``store-2`` on two hosts, and yield the address at which the first calls the second."""
    allow(stage, "shop", "store")
    with echo() as port:
        stand(stage, kind, "shop", 0, "-upstreams", "store")
        stand(stage, kind, "store", port, *store_flags, host=1)
        yield upstream(stage, "shop-1", "store")


@contextmanager
def entry(stage: Mesh, kind: str, name: str, **fields: Any) -> Iterator[str]:
    """Write an entry for the duration of the block, and yield the warnings."""
    path = stage.directory / "entry.json"
    path.write_text(json.dumps({"Kind": kind, "Name": name, **fields}))
    try:
        yield stage.lictor("config", "write", str(path)).stderr
    finally:
        stage.api().write("DELETE", f"/v1/config/{kind}/{name}")


def deregister(stage: Mesh, address: str) -> None:
    stage.api(1).put("/v1/agent/service/deregister/store-2")
    wait_until(lambda: not call(address), TIMEOUT_S, explain=lambda: "it gets no new calls")


def is_closed(line: Line, within_s: float = TIMEOUT_S) -> bool:
    return any(not line.ask() for _ in polls(within_s))


@with_both_proxies
def test_a_leaving_instance_keeps_its_calls_and_upstreams_until_they_are_denied(stage: Mesh, kind: str) -> None:
    with shop_and_store(stage, kind, "-upstreams", "db") as store, connected(store) as line, echo("db") as port:
        db = upstream(stage, "store-2", "db", host=1)
        allow(stage, "store-2", "db")
        deregister(stage, store)
        stand(stage, LICTOR, "db", port)
        with connected(db) as query:
            assert not is_closed(line, CUT_S)
            forbid(stage, "shop", "store")
            assert is_closed(line)
            assert query.ask()
            revoke(stage, "store-2")
            assert is_closed(query)


@with_both_proxies
def test_a_drain_ends_by_a_new_registration_its_timeout_or_a_revocation(stage: Mesh, kind: str) -> None:
    with shop_and_store(stage, kind) as store:
        port = stage.api(1).get("/v1/agent/service/store-2").json()["Port"]

        def register() -> None:
            stage.api(1).put("/v1/agent/service/register", {"Name": "store", "ID": "store-2", "Port": port})
            wait_until(lambda: call(store), TIMEOUT_S)

        with connected(store) as line:
            deregister(stage, store)
            register()
            with entry(stage, "mesh", "mesh", DrainTimeout="100ms"):
                assert not is_closed(line, CUT_S)
                deregister(stage, store)
                assert is_closed(line)
        register()
        with connected(store) as line:
            deregister(stage, store)
            revoke(stage, "store-2")
            assert is_closed(line)


@with_both_proxies
def test_a_restarted_agent_ends_a_drain_that_it_cannot_follow(stage: Mesh, kind: str) -> None:
    with shop_and_store(stage, kind) as store, connected(store) as line:
        deregister(stage, store)
        wait_until(lambda: stage.api(1).get("/v1/agent/open-calls").json()[0]["Calls"], TIMEOUT_S)
        stage.cluster("kill", "client-2")
        assert line.ask()
        stage.cluster("start", "client-2")
        assert is_closed(line)


@pytest.mark.parametrize(("kind", "flags"), [(LICTOR, ("-workers", "2")), (ENVOY, ())])
def test_drain_waits_for_a_connection_and_undrain_for_a_call(stage: Mesh, kind: str, flags: tuple[str, ...]) -> None:
    with shop_and_store(stage, kind, *flags) as store:
        with connected(store) as line:
            assert "1 open TCP connection" in stage.lictor("maint", "-enable", "-service", "store-2", host=1).stderr
            result = stage.lictor("drain", "store", "-timeout", "0s", host=1, may_fail=True)
            assert result.returncode == 1
            assert "store-2 has 1 open TCP connection" in result.stderr
            assert "store has no other healthy instance" in result.stderr
            assert line.ask()
        assert stage.lictor("drain", "-host", host=1).stdout == "Drained: this host\n"
        result = stage.lictor("undrain", "-host", "-timeout", "0s", host=1, may_fail=True)
        assert "Service Maintenance Mode" in result.stderr
        stage.lictor("undrain", "store-2", "-healthy", host=1)
        result = stage.lictor("undrain", "store-2", "-timeout", "0s", host=1, may_fail=True)
        assert "store-2 is healthy, but has received no call" in result.stderr
        with ThreadPoolExecutor(1) as pool:
            undrain = pool.submit(stage.lictor, "undrain", "store-2", host=1)
            wait_until(lambda: call(store) and undrain.done(), TIMEOUT_S)
            assert undrain.result().stdout == "Back in service: store-2\n"


@with_both_proxies
@pytest.mark.smoke
def test_drain_waits_for_requests_but_not_for_idle_connections(stage: Mesh, kind: str) -> None:
    stage.api().put("/v1/config", {"Kind": "service-defaults", "Name": "site", "Protocol": "http"})
    allow(stage, "shop", "site")
    with serving(ThreadingHTTPServer(("127.0.0.1", 0), StreamingApp)) as port:
        stand(stage, kind, "site", port)
        stand(stage, kind, "shop", 0, "-upstreams", "site")
        site = upstream(stage, "shop-1", "site")
        wait_until(lambda: http_call(site, "GET", "/")[0] == 200, TIMEOUT_S)
        with closing(Stream(site, "/stream")):
            assert http_call(site, "GET", "/")[0] == 200
            (row,) = json.loads(stage.lictor("drain", "site-1", "-json", "-timeout", "0s", may_fail=True).stdout)
            assert (sum(row["Calls"]["Requests"].values()), row["Calls"]["Connections"]) == (1, {})
        stage.lictor("drain", "site-1")


def test_envoy_keeps_tcp_connections_across_settings_and_routes(stage: Mesh) -> None:
    log = stage.directory / "access.log"
    logs = {"Enabled": True, "Type": "file", "Path": str(log)}
    with shop_and_store(stage, ENVOY) as store, connected(store) as line:
        with (
            entry(stage, "service-resolver", "store", ConnectTimeout="3s") as about_timeout,
            entry(stage, "proxy-defaults", "global", AccessLogs=logs) as about_logs,
        ):
            assert "Envoy" not in about_timeout
            assert "changing AccessLogs makes the Envoy sidecars of shop and store close any HTTP" in about_logs
            wait_until(log.exists, TIMEOUT_S)
            assert call(store)
        with entry(stage, "service-resolver", "store", Redirect={"Service": "elsewhere"}):
            wait_until(lambda: not call(store), TIMEOUT_S)
            assert not is_closed(line, CUT_S)
            stage.api().put("/v1/connect/revocations", {"Kind": "service", "Value": "store"})
            assert is_closed(line)
        stage.api().write("DELETE", "/v1/connect/revocations", params={"kind": "service", "value": "store"})
        wait_until(lambda: call(store), TIMEOUT_S)


def test_undrain_does_not_trust_a_check_from_before_the_restart(stage: Mesh) -> None:
    with echo() as port:
        check = {"Name": "listens", "TCP": f"127.0.0.1:{port}", "Interval": "1h"}
        stage.api().put("/v1/agent/service/register", {"Name": "slow", "Port": port, "Check": check})
        wait_until(lambda: stage.api().get("/v1/health/service/slow?passing").json(), TIMEOUT_S)
        assert "cannot be awaited without a running sidecar" in stage.lictor("drain", "slow").stderr
    assert (
        "slow has critical checks: listens" in stage.lictor("undrain", "slow", "-timeout", "0s", may_fail=True).stderr
    )
