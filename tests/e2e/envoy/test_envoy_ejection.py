"""A calling Envoy fails over from a dead application, and not from one whose errors are on a single URL."""

import contextlib
from http.server import ThreadingHTTPServer

import pytest

from tests.support.apps.threads import QuietHandler, serving
from tests.support.envoy.sidecars import ENVOY, LICTOR, TIMEOUT_S, allow, envoy_admin, http_call, stand, upstream
from tests.support.nodes.processes import Mesh
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow


class Named(QuietHandler):
    """Responds with its name. The path is the status."""

    protocol_version = "HTTP/1.0"  # so that no connection outlives the app

    def do_GET(self) -> None:
        self.answer(int(self.path[1:]), b'"%s"' % self.server.name)  # type: ignore[attr-defined]


def app(name: str) -> contextlib.AbstractContextManager[int]:
    return serving(ThreadingHTTPServer(("127.0.0.1", 0), Named), name)


@pytest.mark.parametrize("kind", [ENVOY, LICTOR])
def test_only_a_dead_application_causes_a_failover(stage: Mesh, kind: str) -> None:
    main = f"main-{kind}"
    standby = f"standby-{kind}"
    caller = f"front-{kind}"
    for name in (main, standby):
        stage.api().put("/v1/config", {"Kind": "service-defaults", "Name": name, "Protocol": "http"})
        allow(stage, caller, name)
    stage.api().put("/v1/config", {"Kind": "service-resolver", "Name": main, "Failover": {"*": {"Service": standby}}})
    with app("standby") as standby_port:
        stand(stage, LICTOR, standby, standby_port)
        with app("main") as port:
            stand(stage, kind, main, port)
            stand(stage, ENVOY, caller, 0, "-upstreams", main)
            address = upstream(stage, f"{caller}-1", main)
            wait_until(lambda: http_call(address, "GET", "/200") == (200, "main"), TIMEOUT_S)
            for status in (500, 502, 503, 504):
                assert {http_call(address, "GET", f"/{status}") for _ in range(30)} == {(status, "main")}
            assert "failed_outlier_check" not in envoy_admin(stage, f"{caller}-1", "clusters")
        wait_until(lambda: http_call(address, "GET", "/200") == (200, "standby"), TIMEOUT_S)
        assert "failed_outlier_check" in envoy_admin(stage, f"{caller}-1", "clusters")
