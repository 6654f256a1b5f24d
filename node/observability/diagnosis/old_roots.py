"""Says what delays the end of the trust in old mesh roots, for ``status`` and for ``ca rotate``."""

from collections.abc import Callable

import msgspec

from node.backend.interface import Reads
from node.backend.protocol.ca_rpcs import GetRootRotation, RootRotation
from node.backend.protocol.declarations import call_operator
from node.observability.enforcement_wording import explanation_of
from raftstate.model.values.clusters import describe_cluster
from raftstate.model.values.wording import join_names

MayRead = Callable[[str, str], bool]
"""Takes a resource and a name."""


async def read_rotation(backend: Reads) -> RootRotation:
    """Ask the leader. Raises NodeError."""
    return msgspec.convert(await call_operator(backend, GetRootRotation()), RootRotation)


def waits_for(rotation: RootRotation, may_read: MayRead) -> list[str]:
    """Return a phrase for each cause of a delay. They have only the names that the token may read."""
    by_reason: dict[str, list[str]] = {}
    for proxy in rotation.proxies:
        is_readable = may_read("node", proxy.node) and may_read("service", proxy.service)
        name = f"{proxy.id} on {proxy.node}" if is_readable else "a hidden proxy"
        by_reason.setdefault(explanation_of(proxy), []).append(name)
    phrases = [f"{join_names(dict.fromkeys(names))} ({reason})" for reason, names in by_reason.items()]
    if rotation.clusters:
        clusters = map(describe_cluster, rotation.clusters)
        phrases.append(f"{join_names(clusters)} (the current roots are not stored there yet)")
    if rotation.is_migrating:
        phrases.append("the end of the migration from Consul")
    return phrases
