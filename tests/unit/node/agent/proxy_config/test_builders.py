"""Each kind of proxy gets its own sections, and none that depends on a view without data."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from node.agent.proxy_config.feed import SidecarFeed
from node.backend.state_reads.live_views import View
from node.config.agent_options import AgentOptions
from raftstate.model.proxy.sidecar_headers import PROXY_HEADERS, Capabilities
from raftstate.model.rows.catalog import ALL_GATEWAYS, ServiceInstance, ServiceProxy
from tests.support.nodes.bare_parts import proxy_state

CURRENT = Capabilities.from_headers(PROXY_HEADERS)
KINDS = ("", *ALL_GATEWAYS)


async def build(kind: str, missing: str = "") -> dict[str, Any]:
    """Return the sections of a proxy in an empty cluster. The query or entry kind ``missing`` has no data yet."""
    held: list[View] = []

    def acquire(name: str, params: Mapping[str, Any] | None = None) -> View:
        held.append(view := View(name, params or {}))
        view.index = int(missing not in (name, view.params.get("kind")))
        return view

    views = Mock(acquire=acquire, release=held.remove, on_demand=(), call_operator=AsyncMock(return_value={}))
    row = ServiceInstance("n", "web-proxy", "web-proxy", proxy=ServiceProxy("web", "web-1"))
    options = AgentOptions("n", "10.0.0.1", Path())
    builder = SidecarFeed(proxy_state(row, CURRENT, kind), options, views, Mock(), Mock()).builder
    builder.open(Mock())
    sections = builder.build(partial=False)
    await builder.close()
    assert not held
    return sections


async def test_each_kind_has_only_its_own_sections() -> None:
    names = {kind: set(await build(kind)) for kind in KINDS}
    common = set.intersection(*names.values())
    assert {kind: own - common for kind, own in names.items()} == {
        "": {"transparent"},
        "api-gateway": set(),
        "ingress-gateway": set(),
        "terminating-gateway": {"hosts", "external"},
        "mesh-gateway": {"gateway_routes", "gateway_clusters"},
    }


@pytest.mark.parametrize(
    ("kind", "missing", "section"),
    [
        *(
            (kind, missing, "intentions")
            for kind in KINDS
            for missing in ("intentions.match", "gateway.trust", "connect.linked_trust")
        ),
        *((kind, "connect.revocations", "revocations") for kind in KINDS),
        ("", "mesh", "transparent"),
        ("api-gateway", "api-gateway", "upstreams"),
        ("ingress-gateway", "ingress-gateway", "upstreams"),
        ("terminating-gateway", "gateway.services", "external"),
        ("terminating-gateway", "connect.linked_trust", "external"),
        ("terminating-gateway", "request-limits", "external"),
        ("terminating-gateway", "catalog.nodes", "hosts"),
        ("mesh-gateway", "connect.revocations", "gateway_routes"),
    ],
)
async def test_a_section_is_withheld_until_its_views_have_data(kind: str, missing: str, section: str) -> None:
    assert (await build(kind))[section] is not None
    assert (await build(kind, missing))[section] is None
