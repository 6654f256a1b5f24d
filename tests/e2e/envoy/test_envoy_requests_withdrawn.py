"""In-flight requests through an Envoy are aborted when their authorization is revoked; others are unaffected."""

from http.server import ThreadingHTTPServer

import pytest

from tests.support.apps.threads import serving
from tests.support.envoy.calls import Stream, chains, ends, stat, untouched
from tests.support.envoy.sidecars import (
    ENVOY,
    LICTOR,
    TIMEOUT_S,
    allow,
    http_call,
    restore,
    revoke,
    stand,
    upstream,
)
from tests.support.envoy.workloads import StreamingApp
from tests.support.nodes.processes import Mesh
from tests.support.promises import Since, wait_until

pytestmark = pytest.mark.slow


def told_apart(mesh: Mesh, envoy: str, *addresses: str) -> None:
    """Await that all calls take connections of their callers' own chains, and none that is older than its chain."""

    def left() -> bool:
        answers = [http_call(address, "GET", "/b")[0] for address in addresses]
        return answers == [200] * len(answers) and not stat(mesh, envoy, "http.inbound_shared.downstream_cx_active")

    wait_until(left, TIMEOUT_S)


def test_revoking_a_permission_aborts_only_the_requests_that_it_allowed(stage: Mesh) -> None:
    def permit(source: str, *prefixes: str) -> None:
        rules = [{"Action": "allow", "HTTP": {"PathPrefix": prefix}} for prefix in prefixes]
        allow(stage, source, "site", *rules)

    with serving(ThreadingHTTPServer(("127.0.0.1", 0), StreamingApp)) as port:
        stand(stage, ENVOY, "site", port, "-protocol", "http", host=1)
        stand(stage, ENVOY, "shop", 0, "-upstreams", "site")
        stand(stage, LICTOR, "till", 0, "-upstreams", "site")
        for source in ("shop", "till"):
            permit(source, "/a", "/b")
        shop, till = (upstream(stage, f"{source}-1", "site") for source in ("shop", "till"))
        for address in (shop, till):
            wait_until(lambda at=address: http_call(at, "GET", "/b")[0] == 200, TIMEOUT_S)
        wait_until(lambda: {"shop:shop-1", "till:till-1"} <= chains(stage, "site-2"), TIMEOUT_S)
        told_apart(stage, "site-2", shop, till)
        ours, theirs = Stream(shop, "/b/stream"), Stream(till, "/b/stream")
        try:
            permit("shop", "/a", "/b", "/c")
            wait_until(lambda: http_call(shop, "GET", "/c")[0] == 200, TIMEOUT_S)
            untouched(stage, "site-2", ours, theirs)
            since = Since()
            permit("shop", "/a")
            ends(ours, since)
            assert http_call(shop, "GET", "/b")[0] == 403
            assert http_call(shop, "GET", "/a")[0] == 200
            assert http_call(till, "GET", "/b")[0] == 200
            untouched(stage, "site-2", theirs)
        finally:
            ours.close()
            theirs.close()


def test_in_flight_requests_to_a_revoked_instance_are_aborted(stage: Mesh) -> None:
    for name in ("site", "news"):
        allow(stage, "shop", name)
    with serving(ThreadingHTTPServer(("127.0.0.1", 0), StreamingApp)) as port:
        for name in ("site", "news"):
            stand(stage, ENVOY, name, port, "-protocol", "http")
        stand(stage, ENVOY, "shop", 0, "-upstreams", "site,news")
        site, news = (upstream(stage, "shop-1", name) for name in ("site", "news"))
        for address in (site, news):
            wait_until(lambda at=address: http_call(at, "GET", "/b")[0] == 200, TIMEOUT_S)
        ours, theirs = Stream(site, "/stream"), Stream(news, "/stream")
        try:
            stand(stage, ENVOY, "site", port, "-protocol", "http", host=1)
            since = Since()
            revoke(stage, "site-1")
            ends(ours, since)
            wait_until(
                lambda: http_call(site, "GET", "/b")[0] == 200, TIMEOUT_S, explain=lambda: "the other one answers"
            )
            untouched(stage, "shop-1", theirs)
        finally:
            ours.close()
            theirs.close()
            restore(stage, "site-1")


@pytest.mark.parametrize("kind", [LICTOR, ENVOY])
@pytest.mark.usefixtures("without_draining")
def test_in_flight_requests_at_a_deregistered_instance_are_aborted(stage: Mesh, kind: str) -> None:
    """Their caller's Envoy ends none of them: the instance's own sidecar does."""
    for name in ("site", "news"):
        stage.api().put("/v1/config", {"Kind": "service-defaults", "Name": name, "Protocol": "http"})
        allow(stage, "shop", name)
    with serving(ThreadingHTTPServer(("127.0.0.1", 0), StreamingApp)) as port:
        for name in ("site", "news"):
            stand(stage, kind, name, port)
        stand(stage, ENVOY, "shop", 0, "-upstreams", "site,news")
        site, news = (upstream(stage, "shop-1", name) for name in ("site", "news"))
        for address in (site, news):
            wait_until(lambda at=address: http_call(at, "GET", "/b")[0] == 200, TIMEOUT_S)
        ours, theirs = Stream(site, "/stream"), Stream(news, "/stream")
        try:
            since = Since()
            stage.api().put("/v1/agent/service/deregister/site-1")
            ends(ours, since)
            assert http_call(site, "GET", "/b")[0] == 503
            untouched(stage, "shop-1", theirs)
        finally:
            ours.close()
            theirs.close()
