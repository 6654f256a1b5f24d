"""Envoy configuration changes under load: a resource is removed only after nothing references it."""

import base64
import socket
import threading
import time
from typing import Any

import pytest

from tests.support.apps.threads import serving_http
from tests.support.envoy.sidecars import (
    ENVOY,
    LICTOR,
    TIMEOUT_S,
    Web,
    allow,
    call,
    echo,
    envoy_admin,
    http_call,
    register_sidecar,
    stand,
    upstream,
)
from tests.support.nodes.processes import Mesh
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow

FLIPS = 12


def redirect(mesh: Mesh, service: str, to: str) -> None:
    mesh.api().put("/v1/config", {"Kind": "service-resolver", "Name": service, "Redirect": {"Service": to}})


@pytest.mark.parametrize("protocol", ["tcp", "http"])
def test_no_call_is_lost_when_an_upstream_switches_to_another_service(stage: Mesh, protocol: str) -> None:
    for name in ("blue", "green"):
        allow(stage, "shop", name)
    answers: dict[object, int] = {}
    stop = threading.Event()
    flags = ("-protocol", protocol)
    for name in ("blue", "green", "store"):
        stage.api().put("/v1/config", {"Kind": "service-defaults", "Name": name, "Protocol": protocol})
    with echo("one") as one, echo("two") as two, serving_http(Web) as web:
        ports = (one, two) if protocol == "tcp" else (web, web)
        for name, port in zip(("blue", "green"), ports, strict=True):
            stand(stage, ENVOY, name, port, *flags)
        redirect(stage, "store", "blue")
        stand(stage, ENVOY, "shop", 0, "-upstreams", "store")
        address = upstream(stage, "shop-1", "store")
        good = (
            (lambda: call(address) != b"") if protocol == "tcp" else lambda: http_call(address, "GET", "/")[0] == 200
        )
        wait_until(good, TIMEOUT_S)

        def load() -> None:
            while not stop.wait(0.01):
                answer = call(address) if protocol == "tcp" else http_call(address, "GET", "/")[0]
                answers[answer] = answers.get(answer, 0) + 1

        threads = [threading.Thread(target=load, daemon=True) for _ in range(2)]
        for thread in threads:
            thread.start()
        try:
            for flip in range(FLIPS):
                before = sum(answers.values())
                redirect(stage, "store", ("green", "blue")[flip % 2])
                wait_until(lambda n=before: sum(answers.values()) > n + 20, TIMEOUT_S)
                time.sleep(0.2)
        finally:
            stop.set()
            for thread in threads:
                thread.join(TIMEOUT_S)
            for kind, names in (("service-resolver", ["store"]), ("service-defaults", ["blue", "green", "store"])):
                for name in names:
                    stage.api().write("DELETE", f"/v1/config/{kind}/{name}")
    print(answers)
    expected = {b"one hello\n", b"two hello\n"} if protocol == "tcp" else {200}
    assert set(answers) == expected, answers


def test_configuration_that_envoy_rejects_is_reported_until_it_is_accepted(stage: Mesh) -> None:
    def check() -> tuple[str, str]:
        rows = stage.api(1).get("/v1/health/checks/shop-sidecar-proxy").json()
        row = next((one for one in rows if one["CheckID"] == "service:shop-1-sidecar-proxy"), None)
        return ("", "") if row is None else (row["Status"], row["Output"])

    def problems() -> list[tuple[str, int]]:
        rows = stage.api(1).get("/v1/mesh/status").json()["Troubles"]
        return [(row["Object"], row["Level"]) for row in rows if "Listener upstream:store" in row["Text"]]

    def why() -> Any:
        return stage.api(1).get("/v1/mesh/why", {"source": "shop", "destination": "store"}).json()

    allow(stage, "shop", "store")
    with echo() as app_port, socket.create_server(("127.0.0.1", 0)) as taken:
        stand(stage, LICTOR, "store", app_port)
        port = taken.getsockname()[1]
        register_sidecar(stage, "shop", "store", port)
        stand(stage, ENVOY, "shop", 0)
        wait_until(lambda: check()[0] == "warning", TIMEOUT_S, explain=check)
        assert "Listener upstream:store" in check()[1], check()
        assert str(port) in check()[1], "with Envoy's words"
        dump = envoy_admin(stage, "shop-1", "config_dump?include_eds")
        assert "BEGIN CERTIFICATE" in dump or "inline_bytes" in dump, "it has its secrets"
        assert "PRIVATE KEY" not in dump
        assert base64.b64encode(b"-----BEGIN PRIVATE").decode()[:20] not in dump
        wait_until(lambda: problems() == [("upstream/shop/store", 0)], TIMEOUT_S, explain=problems)
        assert not stage.api(1).get("/v1/mesh/status").json()["Healthy"]
        assert (why()["Cause"], "Listener upstream:store" in why()["Text"]) == ("upstream", True), why()
        taken.close()
        wait_until(lambda: check()[0] == "passing", TIMEOUT_S, explain=check)
        assert call(f"127.0.0.1:{port}") == b"one hello\n"
        wait_until(lambda: not problems() and why()["Cause"] == "nothing", TIMEOUT_S, explain=why)
