"""Measure what one change to a service with many instances costs a server, an agent and a sidecar.

    python -m benchmarks.control_plane.wide_service [-instances 3000] [-changes 50]

All three run in this process and handle each change in sequence. Prints each one's CPU time per change.
"""

import argparse
import asyncio
import gc
import tempfile
import time
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple, override
from unittest.mock import Mock

from benchmarks.support import results
from node.agent.agent import LocalAgent
from node.agent.proxy_config.feed import SidecarFeed
from node.backend.interface import ViewEvent
from proxy.control.stream import UpdateStream
from proxy.roles.options import SidecarOptions
from proxy.runtime.proxy import Proxy
from raftstate.model.proxy.sidecar_headers import Capabilities
from raftstate.model.rows.catalog import Check, Node, ServiceInstance, ServiceProxy, Upstream
from raftstate.model.wire import to_json
from raftstate.state import commands as c
from tests.support.api.http_api import SigningBackend, TestCa, options
from tests.support.nodes.bare_parts import proxy_state

FOLLOWED = "health.connect"


class Costs(NamedTuple):
    """CPU time per change, milliseconds."""

    server: float
    agent: float
    sidecar: float
    line_bytes: int


class AtHand(SigningBackend):
    """A backend whose view of the wide service is delivered manually, so that each side can be timed separately."""

    def __init__(self) -> None:
        super().__init__(TestCa())
        self.passed: asyncio.Queue[bytes] = asyncio.Queue()

    @override
    def subscribe(self, name: str, params: Mapping[str, Any] | None = None) -> AsyncIterator[ViewEvent]:
        return self._passed() if name == FOLLOWED else super().subscribe(name, params)

    async def _passed(self) -> AsyncIterator[ViewEvent]:
        while True:
            yield ViewEvent.unpack(await self.passed.get())


async def register(backend: AtHand, number: int, port: int) -> None:
    """Put an instance's sidecar into the catalog."""
    proxy = ServiceProxy("wide", f"wide-{number}", "127.0.0.1", 80)
    row = ServiceInstance(
        f"host-{number % 100}", f"wide-{number}-proxy", "wide-proxy", kind="connect-proxy", port=port, proxy=proxy,
        meta={"version": "1"},
    )  # fmt: skip
    (await backend.apply(c.RegisterService(row))).unwrap()


class Follower:
    """A sidecar that is fed with the lines of its stream."""

    def __init__(self) -> None:
        self.sidecar = Proxy(SidecarOptions(public_port=0))
        self.stream = UpdateStream(Mock(), "web-1-proxy", {}, Mock(), Mock(), log=print, on_applied=lambda: None)

    async def apply(self, line: bytes) -> None:
        update = self.stream.read(line)
        await self.sidecar.apply(update)


async def measure(instances: int, changes: int, *, whole: bool = False) -> Costs:
    """Return the cost of a change for each of the three. ``whole`` simulates a sidecar that does not support
    deltas.
    """
    backend = AtHand()
    await backend.use_root()
    for number in range(100):
        await backend.apply(c.RegisterNode(Node(f"host-{number}", f"10.0.0.{number}")))
    for number in range(instances):
        await register(backend, number, 20000)
        check = Check(f"host-{number % 100}", f"c-{number}", "alive", "passing", service_id=f"wide-{number}-proxy")
        await backend.apply(c.RegisterCheck(check))
    proxy = ServiceProxy("web", "web-1", "127.0.0.1", 80, upstreams=(Upstream("wide", local_bind_port=0),))
    me = ServiceInstance("n1", "web-1-proxy", "web-proxy", kind="connect-proxy", port=20000, proxy=proxy)
    with tempfile.TemporaryDirectory() as folder:
        agent = LocalAgent(backend, options(Path(folder)), None, None)
        await agent.leaves.start()
        views = agent.cache.views_for(me.id, me.service, "")
        state = proxy_state(me, Capabilities(changes=not whole))
        feed = SidecarFeed(state, agent.options, views, agent.leaves, agent.key_sets)
        updates = feed.updates()
        seen = backend.reads.subscribe(FOLLOWED, {"service": "wide"})
        follower = Follower()
        sidecar = follower.sidecar
        await sidecar.bind()
        spent, size = [0.0, 0.0, 0.0], 0
        try:
            backend.passed.put_nowait((await anext(seen)).packed)
            while (first := await anext(updates)).upstreams is None:
                pass
            await follower.apply(to_json(first))
            gc.collect()
            gc.freeze()  # as agents do, whose rows live for long
            for change in range(changes):
                marks = [time.process_time()]
                await register(backend, change * 7 % instances, 20001 + change)
                packed = (await anext(seen)).packed
                marks.append(time.process_time())
                backend.passed.put_nowait(packed)
                line = to_json(await anext(updates))
                marks.append(time.process_time())
                await follower.apply(line)
                marks.append(time.process_time())
                size += len(line)
                spent = [all_ + after - before for all_, before, after in zip(spent, marks, marks[1:], strict=False)]
            expected = {20001 + change for change in range(max(0, changes - instances), changes)}
            ports = {key.port for upstream in sidecar.upstreams.by_name.values() for key in upstream.cluster.keys}
            assert expected <= ports, "the sidecar has not followed"
        finally:
            await updates.aclose()
            await seen.aclose()  # type: ignore[attr-defined]  # it is a generator
            await sidecar.close()
            await agent.stop()
            await backend.close()
    server, own, applied = (each / changes * 1000 for each in spent)
    return Costs(server, own, applied, size // changes)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("-instances", type=int, default=3000)
    parser.add_argument("-changes", type=int, default=50)
    parser.add_argument("-whole", action="store_true", help="for sidecars of older releases")
    results.add_option(parser)
    arguments = parser.parse_args()
    costs = asyncio.run(measure(arguments.instances, arguments.changes, whole=arguments.whole))
    print(
        f"{arguments.instances} instances, CPU-ms per change: server {costs.server:.2f}, agent {costs.agent:.2f}, "
        f"sidecar {costs.sidecar:.2f}; {costs.line_bytes:,} bytes to the sidecar"
    )
    figures = {
        "KB": costs.line_bytes / 1000,
        "server CPU ms": costs.server,
        "agent CPU ms": costs.agent,
        "sidecar CPU ms": costs.sidecar,
    }
    results.save(arguments.result, results.of_lictor(figures))


if __name__ == "__main__":
    main()
