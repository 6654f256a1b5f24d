"""Consul's limit on the HTTP connections from one address. Each request that an agent forwards takes one.

Source: ``github.com/hashicorp/go-connlimit``. Consul closes a further connection, in newer versions after a 429.
"""

import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from node.api.client.client import ApiClient
from node.api.client.errors import CONNECTION_LIMIT_ADVICE
from raftstate.user_errors import UserFacingError
lazy from node.api.client.results import AgentSelf

RESERVED_CONNECTIONS = 20
"""For short requests, and for the mirror and the handover if Lictor's leader runs on the same host."""
METRICS_WAIT_S = 12.0
"""Consul publishes its metrics every ten seconds."""
POLL_S = 0.5
_GAUGE = ".rpc.queries_blocking"


def limit_warnings(servers: Sequence[ApiClient]) -> Iterator[str]:
    """Yield a warning if one host's watches may exceed the limit. Raises UserFacingError.

    Consul counts blocking queries for the whole datacenter only, so this is an upper bound for any one host.
    """
    agents = [server.agent.info().fetch() for server in servers]
    configs: list[Mapping[str, Any]] = [agent["DebugConfig"] for agent in agents]  # Consul's has other fields
    limit = min(filter(None, (config.get("HTTPMaxConnsPerClient") for config in configs)), default=0)
    if limit <= 0:
        return
    available = limit - RESERVED_CONNECTIONS
    busy = [server for server, agent in zip(servers, agents, strict=True) if _goroutines(agent) > available]
    try:
        count = _blocking_queries(busy)
    except UserFacingError as error:
        yield (
            f"Consul's blocking queries cannot be counted: {error}. If a host may have more than "
            f"{max(available, 0)} watches of keys, sessions or events, {CONNECTION_LIMIT_ADVICE}"
        )
        return
    if count > available:
        yield (
            f"Consul's servers have {count} blocking queries, and accept {limit} connections from one host. Each "
            "watch of keys, sessions or events on a moved host takes one. If a host may have more than "
            f"{max(available, 0)}, {CONNECTION_LIMIT_ADVICE} to {count + RESERVED_CONNECTIONS} or more"
        )


def _goroutines(agent: AgentSelf) -> int:
    """Each blocking query has at least one."""
    return int(agent["Stats"]["runtime"]["goroutines"])


def _blocking_queries(servers: Sequence[ApiClient]) -> int:
    """Return their number. A server publishes it only for an interval in which one began, so this may start one."""
    counts = {server: _published_count(server) for server in servers}
    deadline = time.monotonic() + METRICS_WAIT_S
    while (silent := [server for server in servers if counts[server] is None]) and time.monotonic() < deadline:
        for server in silent:
            server.sessions.all().send({"stale": "", "index": "1", "wait": "1ms"})
        time.sleep(POLL_S)
        counts |= {server: _published_count(server) for server in silent}
    return sum(filter(None, counts.values()))


def _published_count(server: ApiClient) -> int | None:
    gauges = server.agent.metrics().fetch()["Gauges"]
    return next((int(gauge["Value"]) for gauge in gauges if gauge["Name"].endswith(_GAUGE)), None)
