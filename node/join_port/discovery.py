"""Decides which servers bootstrap a cluster, and when an agent has discovered its cluster. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

import msgspec


class Card(msgspec.Struct, frozen=True):
    """An agent's description of itself."""

    node: str
    address: str
    server: bool = False
    rpc_port: int = 0
    join_port: int = 0
    founders: int = 0
    """Its ``bootstrap_expect``; 0 if it joins a running cluster."""
    datacenter: str = "dc1"


class Greeting(msgspec.Struct, frozen=True):
    """The discovery message that agents exchange."""

    card: Card
    known: tuple[Card, ...] = ()
    """All agents that it has heard of."""
    founders: tuple[str, ...] = ()
    """The servers that would bootstrap the cluster, according to the sender; empty while there are too few."""
    servers: tuple[Card, ...] = ()
    """The servers of its cluster, once it has one."""


@dataclass(frozen=True)
class Found:
    """A discovered cluster's servers. `founder`: whether this agent is one of those that bootstrap it now."""

    servers: tuple[Card, ...]
    founder: bool


def bootstrap_servers(own: Card, known: Iterable[Card]) -> tuple[Card, ...]:
    """Return the servers that would bootstrap the cluster: the first N by name with ``bootstrap_expect`` N."""
    if not own.founders:
        return ()
    every = {card.node: card for card in (*known, own) if card.server and card.founders == own.founders}
    first = tuple(every[name] for name in sorted(every)[: own.founders])
    return first if len(first) == own.founders else ()


def decide(own: Card, known: Mapping[str, Card], answers: Iterable[Greeting]) -> Found | None:
    """Return this agent's cluster, or None if it must poll again.

    An existing cluster in any response takes precedence. Servers bootstrap only when all of them list the same
    initial servers, so two servers with different views never bootstrap.
    """
    greetings = {response.card.node: response for response in answers}
    for response in greetings.values():
        if response.servers:
            return Found(response.servers, any(card.node == own.node for card in response.servers))
    initial_servers = bootstrap_servers(own, known.values())
    names = tuple(card.node for card in initial_servers)
    if own.node not in names:
        return None
    if all(name == own.node or (name in greetings and greetings[name].founders == names) for name in names):
        return Found(initial_servers, founder=True)
    return None


def waiting_reason(own: Card, known: Mapping[str, Card]) -> str:
    """Return why this agent is still waiting, for the operator."""
    servers = {card.node: card for card in (*known.values(), own) if card.server}
    if not own.founders:
        return "no server of a running cluster has responded"
    other = [f"{card.node} expects {card.founders}" for card in servers.values()
             if card.founders not in (0, own.founders)]  # fmt: skip
    if other:
        return f"bootstrap_expect must be the same on all servers: {own.node} expects {own.founders}, {other[0]}"
    return f"{len(servers)} of {own.founders} servers found: {', '.join(sorted(servers))}"
