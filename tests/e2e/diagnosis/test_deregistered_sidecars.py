"""``status`` names a sidecar that still makes calls after its instance was deregistered."""

import pytest

from tests.support.envoy.sidecars import ENVOY, LICTOR, allow, call, echo, stand, upstream
from tests.support.nodes.processes import Mesh
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("drain", ["0s", "5m"])
@pytest.mark.parametrize("kind", [LICTOR, ENVOY])
def test_it_is_named_until_it_stops(stage: Mesh, kind: str, drain: str) -> None:
    def named() -> list[str]:
        problems = stage.api().get("/v1/mesh/status").json()["Troubles"]
        return [row["Text"].split()[0] for row in problems if row["Code"] == "sidecar-deregistered"]

    stage.api().put("/v1/config", {"Kind": "mesh", "DrainTimeout": drain})
    allow(stage, "shop", "store")
    with echo() as port:
        stand(stage, LICTOR, "store", port)
        instances = [stand(stage, kind, "shop", 0, "-upstreams", "store"), stand(stage, kind, "idle", port)]
        address = upstream(stage, "shop-1", "store")
        wait_until(lambda: call(address))
        for instance in instances:
            stage.api().put(f"/v1/agent/service/deregister/{instance}")
        wait_until(lambda: call(address) and named(), equals=["shop-1"])
        stage.end_background("shop-1")
        wait_until(named, equals=[])
