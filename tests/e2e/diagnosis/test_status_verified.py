"""A working mesh is broken by random changes: the first finding names the object, and its advice repairs it."""

import signal
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from tests.support.diagnosis.shop import Shop
from tests.support.nodes.processes import Mesh, mesh
from tests.support.system.firewall import private_network

pytestmark = pytest.mark.slow


def test_each_breakage_is_named_and_its_repair_restores_health(lictor: Mesh) -> None:
    with ExitStack() as stack:
        shop = Shop(lictor, stack)
        assert "All is well." in lictor.lictor("status", "-check").stdout
        explained = lictor.lictor("why", f"{shop.url}/cart").stdout
        assert all(word in explained for word in ("web of the gateway edge", "store", "edge => shop", "shop-1"))
        lictor.stand("billing", "billing-1", port=shop.app_port)
        rewrite = {"Match": {"HTTP": {"PathPrefix": "/"}}, "Destination": {"PrefixRewrite": "/v2/"}}
        shop.suffer(
            [
                partial(shop.misroute, "service-router", "rewrites", Routes=[rewrite]),
                partial(shop.misroute, "service-resolver", "redirects", Redirect={"Service": "billing"}),
                partial(shop.signal_app, signal.SIGUSR1, signal.SIGUSR1, "(403 app-regression)"),
                # The process serves both instances, so either may be named first.
                partial(shop.signal_app, signal.SIGSTOP, signal.SIGCONT, f"its process {shop.app.pid} is stopped"),
                partial(shop.misspell, "parent", "edge"),
                partial(shop.misspell, "service", "shop"),
                partial(shop.misspell, "section", "web"),
                shop.delete_the_only_route,
                shop.delete_one_of_two_routes,
                shop.deny,
                shop.freeze,
                shop.expire_certificate,
                partial(shop.change_listener, "http-route store", Protocol="tcp"),
                partial(shop.change_listener, "is not listening", Port=shop.app_port),
                partial(shop.stop, signal.SIGTERM),
                partial(shop.stop, signal.SIGKILL),
            ]
        )


@pytest.mark.external
def test_a_firewall_on_any_hop_is_named(tmp_path: Path) -> None:
    with private_network() as firewall, mesh(tmp_path, servers=1) as lictor, ExitStack() as stack:
        shop = Shop(lictor, stack)
        mesh_port = shop.api.get("/v1/agent/service/shop-1-sidecar-proxy").json()["Port"]
        shop.suffer(
            [
                partial(shop.block, firewall, shop.port, "listener web of the gateway edge"),
                partial(shop.block, firewall, mesh_port, "cannot reach the sidecar of shop-1"),
                partial(shop.block, firewall, shop.app_port, "shop"),
            ]
        )
