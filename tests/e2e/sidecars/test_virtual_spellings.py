"""Who gets the transparent calls to a name that is registered in two spellings."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from node.agent.proxy_config.transparent import TransparentFeed
from node.agent.proxy_config.upstream_feed import UpstreamFeed
from node.backend.state_reads.live_views import Views, ViewSet
from node.config.agent_options import AgentOptions
from raftstate.model.proxy.sidecar import SidecarUpstream
from raftstate.model.proxy.transparent import TRANSPARENT, upstream_name
from raftstate.model.rows.catalog import Node, ServiceInstance, ServiceProxy
from raftstate.model.values.identity import Identity
from raftstate.state.commands import CatalogRegister
from tests.support.nodes.cluster import cluster
from tests.support.promises import eventually

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("registered", "called"), [(["db", "DB"], {"db"}), (["DB", "db"], {"db"}), (["DB", "Db"], {"DB", "Db"})]
)
async def test_the_spelling_in_lower_case_gets_the_calls_to_a_virtual_address(
    tmp_path: Path, registered: list[str], called: set[str]
) -> None:
    async with cluster(tmp_path, servers=1, clients=0) as running:
        server = await running.leader()
        for port, name in enumerate(registered, 1):
            instance = ServiceInstance("n", f"id-{port}", name, port=port, connect_native=True)
            (await server.backend.apply(CatalogRegister(Node("n", "127.0.0.9"), instance, external=True))).unwrap()
        options = AgentOptions("n", "127.0.0.9", tmp_path)
        all_views = Views(server.backend)
        proxy = ServiceProxy("web", mode=TRANSPARENT)
        feed = TransparentFeed(
            options,
            ViewSet(all_views, lambda: None),
            lambda upstream, views: UpstreamFeed(upstream, Identity("web", "web"), 0, options, views),
            lambda: None,
            Mock,
        )

        def configure(upstream: UpstreamFeed) -> SidecarUpstream | None:
            return upstream.configuration(None) if upstream.resolve(None) else None

        (service,) = (await eventually(lambda: feed.config(proxy, None, None, None))).services
        feed.want([upstream_name(service.name)])
        (upstream,) = await eventually(lambda: feed.upstreams(proxy, configure))
        await all_views.close()
        assert {item.service for item in upstream.endpoints} == called
