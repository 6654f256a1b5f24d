"""Decides which servers bootstrap a cluster, and when an agent has discovered its cluster. Pure."""

from collections.abc import Iterable, Mapping

import msgspec


class AgentInfo(msgspec.Struct, frozen=True):
    """An agent's description of itself. The field names are part of the join protocol."""

    node: str
    address: str
    server: bool = False
    rpc_port: int = 0
    join_port: int = 0
    bootstrap_expect: int = msgspec.field(default=0, name="founders")
    """0 if it joins a running cluster."""
    datacenter: str = "dc1"


class Greeting(msgspec.Struct, frozen=True):
    """The discovery message that agents exchange."""

    sender: AgentInfo = msgspec.field(name="card")
    known: tuple[AgentInfo, ...] = ()
    """All agents that it has heard of."""
    initial_servers: tuple[str, ...] = msgspec.field(default=(), name="founders")
    """The servers that would bootstrap the cluster, according to the sender; empty while there are too few."""
    servers: tuple[AgentInfo, ...] = ()
    """The servers of its cluster, once it has one."""
    certified: bool = False
    """Whether the sender is a server whose cluster admits servers by their TLS certificates, or will do so. A
    signature then follows the greeting."""
    secured: bool = False
    """Whether the sender is a server whose keys no longer derive from ``encrypt``, because of ``lictor secure`` or
    a rotation of the node CA."""


class DiscoveredCluster(msgspec.Struct, frozen=True):
    """A discovered cluster's servers. `is_initial_server`: whether this agent is one of those that bootstrap it
    now."""

    servers: tuple[AgentInfo, ...]
    is_initial_server: bool
    is_new: bool = False
    """Whether no agent has reported this cluster yet."""
    certified: bool = False
    """Whether it was reported in a certified greeting."""


def bootstrap_servers(local: AgentInfo, known: Iterable[AgentInfo]) -> tuple[AgentInfo, ...]:
    """Return the servers that would bootstrap the cluster: the first N by name with ``bootstrap_expect`` N."""
    if not local.bootstrap_expect:
        return ()
    expected = local.bootstrap_expect
    candidates = {a.node: a for a in (*known, local) if a.server and a.bootstrap_expect == expected}
    first = tuple(candidates[name] for name in sorted(candidates)[:expected])
    return first if len(first) == expected else ()


def decide(
    local: AgentInfo, known: Mapping[str, AgentInfo], responses: Iterable[Greeting], *, random_keys: bool = False
) -> DiscoveredCluster | None:
    """Return this agent's cluster, or None if it must poll again.

    An existing cluster in any response takes precedence. Servers bootstrap only when all of them list the same
    initial servers, so two servers with different views never bootstrap. With ``random_keys``, only the first of them
    does: it generates the keys, and then reports the cluster to the others.
    """
    greetings = {response.sender.node: response for response in responses}
    for response in sorted(greetings.values(), key=lambda greeting: not greeting.certified):
        if response.servers:
            is_listed = local.server and any(agent.node == local.node for agent in response.servers)
            is_listed &= not any(greeting.secured for greeting in greetings.values())  # it must not derive its keys
            return DiscoveredCluster(response.servers, is_listed, certified=response.certified)
    initial_servers = bootstrap_servers(local, known.values())
    names = tuple(agent.node for agent in initial_servers)
    if local.node not in (names[:1] if random_keys else names):
        return None
    if all(name == local.node or (name in greetings and greetings[name].initial_servers == names) for name in names):
        return DiscoveredCluster(initial_servers, is_initial_server=True, is_new=True)
    return None


def waiting_reason(local: AgentInfo, known: Mapping[str, AgentInfo]) -> str:
    """Return why this agent is still waiting, for the operator."""
    servers = {agent.node: agent for agent in (*known.values(), local) if agent.server}
    if not local.bootstrap_expect:
        return "no server of a running cluster has responded"
    mismatches = [f"{agent.node} expects {agent.bootstrap_expect}" for agent in servers.values()
             if agent.bootstrap_expect not in (0, local.bootstrap_expect)]  # fmt: skip
    if mismatches:
        own = f"{local.node} expects {local.bootstrap_expect}"
        return f"bootstrap_expect must be the same on all servers: {own}, {mismatches[0]}"
    return f"{len(servers)} of {local.bootstrap_expect} servers found: {', '.join(sorted(servers))}"
