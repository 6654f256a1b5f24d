"""Assigns the checks of external nodes to agents. Pure, and based only on the catalog, so all servers agree.

It uses rendezvous hashing (Thaler and Ravishankar 1998): when an agent fails, only its checks are reassigned.
"""

import hashlib
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Any, NamedTuple

from raftstate.model.values.address import partition_address
from raftstate.model.values.internal_address import internal_address_kind

CAPABILITIES_META = "lictor-external-checks"
"""The node metadata key that lists an agent's capabilities: any of `CHECKS`, `PING` and `INTERNAL_ADDRESSES`."""
CHECKS = "checks"
PING = "ping"
INTERNAL_ADDRESSES = "local"
"""Capabilities: checking external nodes, sending ICMP, and checking loopback and link-local addresses."""
EXTERNAL_NODE = "external-node"
EXTERNAL_PROBE = "external-probe"
"""Node metadata keys that, when ``true``, mark an external node and a node to be pinged."""
NODE_HEALTH = "externalNodeHealth"
"""The ID of the ping check, as in consul-esm."""
CHECKERS_MAX = 32
"""Maximum number of agents that share the checks. Any further agents get no checks."""
_TYPE_FIELDS = ("HTTP", "TCP", "UDP", "GRPC", "H2PING")
"""The definition fields that select a type of external check. Script checks are never run."""


class Checker(NamedTuple):
    """A live agent and its capabilities."""

    node: str
    capabilities: frozenset[str]
    is_server: bool = False


def capabilities_of(meta: Mapping[str, str]) -> frozenset[str]:
    """Return the capabilities of a node's agent."""
    return _parse_capabilities(meta.get(CAPABILITIES_META, ""))


def is_set(meta: Mapping[str, str], key: str) -> bool:
    """Whether a node metadata value is ``true``, ignoring case, because some tools write ``True``."""
    return meta.get(key, "").lower() == "true"


@lru_cache(maxsize=64)
def _parse_capabilities(text: str) -> frozenset[str]:
    return frozenset(text.split(",")) - {""}


class CheckAssigner:
    """Assigns external checks to agents. Servers get a check only if no client agent can run it."""

    def __init__(self, checkers: Iterable[Checker]) -> None:
        self.checkers = tuple(checker for checker in checkers if CHECKS in checker.capabilities)
        self._eligible: dict[frozenset[str], list[tuple[int, str]]] = {}
        """By required capabilities: the eligible agents, each with its hash."""
        self._assigned: dict[tuple[str, frozenset[str]], str] = {}

    def checker_of(self, node: str, required: frozenset[str] = frozenset()) -> str:
        """Return the agent that checks a node; empty if none has the required capabilities."""
        if (node, required) not in self._assigned:
            if required not in self._eligible:
                self._eligible[required] = self._eligible_agents(required)
            node_hash = _hash(node)
            ranked = ((_mixed(node_hash ^ agent_hash), agent) for agent_hash, agent in self._eligible[required])
            self._assigned[node, required] = max(ranked, default=(0, ""))[1]
        return self._assigned[node, required]

    def _eligible_agents(self, required: frozenset[str]) -> list[tuple[int, str]]:
        eligible = [checker for checker in self.checkers if required <= checker.capabilities]
        names = [item.node for item in eligible if not item.is_server] or [item.node for item in eligible]
        return sorted((_hash(agent), agent) for agent in names)[:CHECKERS_MAX]


@lru_cache(maxsize=65536)
def _hash(name: str) -> int:
    return int.from_bytes(hashlib.blake2b(name.encode(), digest_size=8).digest(), "big")


def _mixed(number: int) -> int:
    """Mix the bits of a 64-bit number, as splitmix64 does."""
    return ((number ^ number >> 30) * 0xBF58476D1CE4E5B9 & 0xFFFFFFFFFFFFFFFF) >> 11


def is_runnable(definition: Mapping[str, Any]) -> bool:
    """Whether an agent can run a check with this definition."""
    return any(definition.get(name) for name in _TYPE_FIELDS)


def required_capabilities(definition: Mapping[str, Any]) -> frozenset[str]:
    """Return the capabilities that a check needs besides `CHECKS`, which depend on its target."""
    return _target_capabilities(str(next((definition[name] for name in _TYPE_FIELDS if definition.get(name)), "")))


@lru_cache(maxsize=16384)
def _target_capabilities(target: str) -> frozenset[str]:
    _, slashes, rest = target.partition("://")
    authority = (rest if slashes else target).partition("/")[0].rpartition("@")[2]
    return host_capabilities(partition_address(authority)[0])


@lru_cache(maxsize=16384)
def host_capabilities(host: str) -> frozenset[str]:
    """Return `INTERNAL_ADDRESSES` if the host is a literal internal address."""
    host = host.strip("[] ")
    try:
        is_internal = bool(internal_address_kind(host))
    except ValueError:
        is_internal = host.lower().rstrip(".") in ("", "localhost")
    return frozenset((INTERNAL_ADDRESSES,)) if is_internal else frozenset()
