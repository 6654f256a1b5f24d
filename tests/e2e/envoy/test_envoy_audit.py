"""Calls denied by intentions at an Envoy: audit mode allows them, and traffic reports include them in either mode."""

from contextlib import ExitStack, closing
from typing import Any

import pytest

from tests.support.apps.threads import serving_http
from tests.support.envoy.sidecars import (
    ENVOY,
    LICTOR,
    TIMEOUT_S,
    Line,
    Web,
    allow,
    call,
    echo,
    http_call,
    stand,
    upstream,
)
from tests.support.nodes.processes import Mesh
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow

PERMISSION = {"Action": "allow", "HTTP": {"PathExact": "/a"}}


def take(mesh: Mesh, service: str, mode: str, protocol: str = "tcp") -> None:
    """Set how a service takes its intentions."""
    entry = {"Kind": "service-defaults", "Name": service, "Protocol": protocol, "Meta": {"lictor-intentions": mode}}
    mesh.api().put("/v1/config", entry)


def pair(mesh: Mesh, source: str, destination: str) -> dict[str, Any]:
    """Return what the mesh's picture has of two services."""
    pairs = mesh.api().get("/v1/mesh/traffic").json()["Pairs"]
    return next((one for one in pairs if (one["Source"], one["Destination"]) == (source, destination)), {})


def mode(mesh: Mesh, service: str) -> str:
    rows = mesh.api().get("/v1/mesh/traffic").json()["Sidecars"]
    return next((str(row["Intentions"]) for row in rows if row["Service"] == service), "")


@pytest.mark.parametrize("caller", [LICTOR, ENVOY])
def test_audit_mode_for_requests(stage: Mesh, caller: str) -> None:
    shop, store = f"shop-{caller}", f"store-{caller}"
    take(stage, store, "audit", "http")
    allow(stage, shop, store, PERMISSION)
    with serving_http(Web) as port:
        stand(stage, ENVOY, store, port)
        instance = stand(stage, caller, shop, 0, "-upstreams", store)
        address = upstream(stage, instance, store)
        wait_until(lambda: mode(stage, store) == "audit", TIMEOUT_S)
        wait_until(lambda: http_call(address, "GET", "/a")[0] == 200, TIMEOUT_S)
        assert [http_call(address, "GET", "/b?secret=1")[0] for _ in range(3)] == [200] * 3
        wait_until(
            lambda: pair(stage, shop, store).get("Audited") == 3, TIMEOUT_S, explain=lambda: pair(stage, shop, store)
        )
        found = pair(stage, shop, store)
        assert found["Refusals"] == 0
        expected = f"The intention from {shop} to {store} has no permission that allows GET /b."
        assert found["AuditedBy"]["Text"] == expected
        assert found["AuditedBy"]["IntentionID"]

        take(stage, store, "enforce", "http")
        wait_until(lambda: http_call(address, "GET", "/b")[0] == 403, TIMEOUT_S)
        assert http_call(address, "GET", "/a")[0] == 200
        wait_until(lambda: pair(stage, shop, store)["Refusals"] > 0, TIMEOUT_S)
        assert pair(stage, shop, store)["RefusedBy"]["Text"] == expected
        assert mode(stage, store) == "enforce"


@pytest.mark.parametrize("caller", [LICTOR, ENVOY])
def test_audit_mode_for_connections(stage: Mesh, caller: str) -> None:
    till, vault = f"till-{caller}", f"vault-{caller}"
    take(stage, vault, "audit")
    with echo() as port, ExitStack() as lines:
        stand(stage, ENVOY, vault, port)
        instance = stand(stage, caller, till, 0, "-upstreams", vault)
        address = upstream(stage, instance, vault)
        wait_until(lambda: call(address) == b"one hello\n", TIMEOUT_S)
        line = lines.enter_context(closing(Line(address)))
        line.hear()
        assert line.ask() == b"one hello\n"
        wait_until(
            lambda: pair(stage, till, vault).get("Audited", 0) >= 2, TIMEOUT_S, explain=lambda: "one is still open"
        )
        reason = f"No intention covers calls from {till} to {vault}, and the default is to deny."
        assert pair(stage, till, vault)["AuditedBy"]["Text"] == reason
        take(stage, vault, "enforce")
        wait_until(
            lambda: line.ask() == b"", TIMEOUT_S, explain=lambda: "what the intentions deny ends with the mode"
        )
        wait_until(lambda: call(address) == b"", TIMEOUT_S)
        wait_until(lambda: pair(stage, till, vault)["Refusals"] > 0, TIMEOUT_S)
        assert pair(stage, till, vault)["RefusedBy"]["Text"] == reason
        refused = pair(stage, till, vault)["Refusals"]
        assert [call(address) for _ in range(3)] == [b""] * 3
        wait_until(lambda: pair(stage, till, vault)["Refusals"] >= refused + 3, TIMEOUT_S)
        assert pair(stage, till, vault)["Refusals"] == refused + 3, "one side alone counts them"
