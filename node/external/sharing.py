"""Which agent makes which check of an external node. Pure, from the catalog alone, so that all servers agree.

Each node is ranked against each agent (rendezvous hashing, Thaler and Ravishankar 1998): when an agent is gone, the
others take over what it checked, and nothing else moves.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Any, NamedTuple

from raftstate.model.internal_address import internal_address_kind

OFFER_META = "lictor-external-checks"
"""The key of a node's metadata in which its agent says what it offers: some of `CHECKS`, `PING` and `INWARD`."""
CHECKS, PING, INWARD = "checks", "ping", "local"
"""An agent offers to check external nodes, to send them ICMP, and to do so at loopback and link-local addresses."""
EXTERNAL_NODE, EXTERNAL_PROBE = "external-node", "external-probe"
"""Keys of a node's metadata, whose value is ``true``: an external node, and one that is to be pinged."""
NODE_HEALTH = "externalNodeHealth"
"""The check of a node that is pinged, as consul-esm names it."""
CHECKERS_MAX = 32
"""Most agents that share the checks; in a larger cluster the others make none."""
_WAYS = ("HTTP", "TCP", "UDP", "GRPC", "H2PING")
"""The fields of a check's definition that an agent acts on for others. It runs no command of theirs."""


class Checker(NamedTuple):
    """An agent that is alive, and what it offers."""

    node: str
    offers: frozenset[str]
    is_server: bool = False


def offers_of(meta: Mapping[str, str]) -> frozenset[str]:
    """Return what the agent of a node offers."""
    return _offers(meta.get(OFFER_META, ""))


def is_set(meta: Mapping[str, str], key: str) -> bool:
    """Whether a node's metadata says ``true``, which some tools write as ``True``."""
    return meta.get(key, "").lower() == "true"


@lru_cache(maxsize=64)
def _offers(said: str) -> frozenset[str]:
    return frozenset(said.split(",")) - {""}


class Sharing:
    """Assigns the checks of external nodes to these agents. Servers get them where no other agent can make them."""

    def __init__(self, checkers: Iterable[Checker]) -> None:
        self.checkers = tuple(one for one in checkers if CHECKS in one.offers)
        self._able: dict[frozenset[str], list[tuple[int, str]]] = {}
        """By needs: the agents that share these checks, each with its hash."""
        self._chosen: dict[tuple[str, frozenset[str]], str] = {}

    def checker_of(self, node: str, needs: frozenset[str] = frozenset()) -> str:
        """Return the agent that checks a node; empty if none offers what is needed."""
        if (node, needs) not in self._chosen:
            if needs not in self._able:
                self._able[needs] = self._able_agents(needs)
            of_node = _hash(node)
            ranked = ((_mixed(of_node ^ of_agent), agent) for of_agent, agent in self._able[needs])
            self._chosen[node, needs] = max(ranked, default=(0, ""))[1]
        return self._chosen[node, needs]

    def _able_agents(self, needs: frozenset[str]) -> list[tuple[int, str]]:
        able = [one for one in self.checkers if needs <= one.offers]
        chosen = [one.node for one in able if not one.is_server] or [one.node for one in able]
        return sorted((_hash(agent), agent) for agent in chosen)[:CHECKERS_MAX]


@lru_cache(maxsize=65536)
def _hash(name: str) -> int:
    return int.from_bytes(hashlib.blake2b(name.encode(), digest_size=8).digest(), "big")


def _mixed(number: int) -> int:
    """Return a number of 64 bits each of which depends on many of the given ones (as splitmix64 does)."""
    return ((number ^ number >> 30) * 0xBF58476D1CE4E5B9 & 0xFFFFFFFFFFFFFFFF) >> 11


def is_runnable(definition: Mapping[str, Any]) -> bool:
    """Whether an agent can make a check that is defined so."""
    return any(definition.get(way) for way in _WAYS)


def needs_of(definition: Mapping[str, Any]) -> frozenset[str]:
    """Return what a check needs beside `CHECKS`: `INWARD` if its target is written as an address inside."""
    return _needs_of_target(str(next((definition[way] for way in _WAYS if definition.get(way)), "")))


@lru_cache(maxsize=16384)
def _needs_of_target(target: str) -> frozenset[str]:
    _, slashes, rest = target.partition("://")
    authority = (rest if slashes else target).partition("/")[0].rpartition("@")[2]
    host = authority.rpartition(":")[0] if authority.count(":") == 1 or "]:" in authority else authority
    return needs_of_host(host)


@lru_cache(maxsize=16384)
def needs_of_host(host: str) -> frozenset[str]:
    """Return `INWARD` for a host that is written as an address inside."""
    host = host.strip("[] ")
    try:
        leads_inward = bool(internal_address_kind(host))
    except ValueError:
        leads_inward = host.lower().rstrip(".") in ("", "localhost")
    return frozenset((INWARD,)) if leads_inward else frozenset()
