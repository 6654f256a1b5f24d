"""Reads the waits that the search for slowness needs, one service at a time."""

import asyncio
from collections.abc import Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from node.backend.protocol.declarations import call_operator
from node.backend.protocol.reports import GetWaits
from node.errors import NodeError, Refused, Unsupported
from node.observability.diagnosis.call_times import ServiceTimes
from node.observability.diagnosis.collector import Collector
from node.observability.diagnosis.slowness import Search, Slowness
from node.observability.traffic.waits import ServiceWaits
from raftstate.model.values.clusters import split_qualified_name

WATCH_S = 12
"""After this time, the proxies' windows begin later than the report that looked slow. So they lack the onset."""


class Timing(NamedTuple):
    """The outcome of a search."""

    slowness: Slowness = Slowness()
    warning: str = ""
    """The line that describes slow or waiting calls, if there are any."""
    watch_s: int = 0
    """For how long the calls must be watched to find the cause; 0 if that would not help, or has been done."""


async def time_calls(
    collector: Collector, caller: str, destinations: Sequence[str], watching_since: float | None
) -> Timing:
    """Time the calls from one service to some others.

    If ``watching_since`` is set, in the loop's time, calls that look slow are watched and then followed.
    """
    rpc = GetWaits(caller, callees=tuple(destinations))
    search = Search.start(await _read(collector, rpc), destinations, has_watched=False)
    if search.first is not None and search.first.looks_slow:
        if watching_since is None:
            return Timing(search.result(), search.warning, WATCH_S)
        await asyncio.sleep(watching_since + WATCH_S - asyncio.get_running_loop().time())
        search = Search.start(await _read(collector, rpc), destinations, has_watched=True)
    while (hop := search.hop) is not None:
        search.follow(await _read(collector, GetWaits(hop.destination, hop.caller)))
    return Timing(search.result(), search.warning)


async def _read(collector: Collector, rpc: GetWaits) -> ServiceTimes:
    try:
        waits = msgspec.convert(await call_operator(collector.unfiltered, rpc), ServiceWaits)
    except Unsupported:  # by a server of 0.15.0
        return ServiceTimes(rpc.service, ServiceWaits(), "a server runs an older release")
    except Refused:  # by another datacenter
        return ServiceTimes(rpc.service, ServiceWaits(), "the token may not read all services and nodes")
    except NodeError as error:
        return ServiceTimes(rpc.service, ServiceWaits(), f"the servers have not responded: {error}")
    windows = (proxy.window for proxy in waits.proxies if proxy.window is not None)
    called = {row.destination for window in windows for row in window.rows if not row.is_inbound}
    hidden = frozenset(name for name in called if not _may_read(collector, name))
    proxies = (
        proxy if collector.may_read("node", proxy.node) else replace(proxy, node="", instance="")
        for proxy in waits.proxies
    )
    return ServiceTimes(rpc.service, replace(waits, proxies=tuple(proxies)), hidden=hidden)


def _may_read(collector: Collector, name: str) -> bool:
    """``web@dc2`` also needs the permission for ``web``."""
    return collector.may_read("service", name) and collector.may_read("service", split_qualified_name(name)[0])
