"""The hosts that behave differently after the upgrade, because of their access settings or Consul's keys."""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence
from dataclasses import replace
from typing import Any

from cli.api.member_versions import ALIVE, LEFT
from cli.commands.upgrade.agent_files import local_configuration
from cli.commands.upgrade.inventory import Inventory
from cli.commands.upgrade.rules import Affected, Rule
from cli.errors import CliError
from node.backend.protocol.access_settings import ACL_ENABLED, INTENTION_POLICY
from node.config.consul.agent import DEFAULT_ORIGIN, ORIGIN

_REFUSED_KEYS = (
    *("serf_lan_allowed_cidrs", "serf_wan_allowed_cidrs", "segment", "segments", "partition", "token_dirs"),
    *("tls_cipher_suites", "tls_ecdh_curves", "tls_min_version"),
)
_ENFORCED_SETTINGS = (
    ("https_tls_min_version", "https_port", "HTTPS rejects TLS 1.2"),
    ("grpc_tls_min_version", "grpc_tls_port", "xDS rejects TLS 1.2, so each Envoy on it needs a new bootstrap"),
    ("http_socket_mode", "http_socket", "the API's socket gets this mode"),
    ("http_socket_user", "http_socket", "the API's socket gets this owner, or the agent does not start"),
    ("http_socket_group", "http_socket", "the API's socket gets this group, or the agent does not start"),
)
"""Each setting, the listener without which it has no effect, and its effect."""


def _members(inventory: Inventory, *, only_clients: bool) -> dict[str, bool]:
    """Return whether each member is alive."""
    rows = [row for row in inventory.read(inventory.api.agent.members()) or () if row["Status"] != LEFT]
    return {
        row["Name"]: row["Status"] == ALIVE
        for row in rows
        if not (only_clients and row["Tags"].get("role") == "consul")
    }


def _looser_clients(inventory: Inventory) -> Iterator[Affected]:
    clients = _members(inventory, only_clients=True)
    allowing = set()
    for row in inventory.traffic.get("DifferingSettings", ()):
        if row["Node"] not in clients:
            continue
        if row["Setting"] == ACL_ENABLED:
            change = "it will enforce its servers' ACLs. If they deny by default, DNS and requests need tokens"
            yield Affected("node", row["Node"], change, "give the agent a dns token, and its programs their tokens")
        elif (row["Setting"], row["Value"]) == (INTENTION_POLICY, "allow"):
            change = f"it will deny calls without an intention, unless its files set {INTENTION_POLICY}"
            yield Affected("node", row["Node"], change, "create the intentions that its services' callers need")
            allowing.add(row["Node"])
    if allowing:
        yield from _callers_without_intentions(inventory, allowing)


def _callers_without_intentions(inventory: Inventory, nodes: Container[str]) -> Iterator[Affected]:
    denying = replace(inventory.evidence, default_allow=False)
    for target, node in {
        proxy.service: proxy.node for proxy in denying.traffic.proxies if proxy.node in nodes
    }.items():
        for pair in denying.pairs_to.get(target, ()):
            if pair.last_call and not denying.allows(pair.source, target):
                change = f"no intention allows its calls to {target}, which has an instance on {node}"
                yield Affected("service", pair.source, change, f"lictor intentions create {pair.source} {target}")


def _silent_clients(inventory: Inventory) -> Sequence[Affected]:
    """Raises CliError with the client agents whose access settings are unknown."""
    silent = set(inventory.traffic.get("Silent", ()))
    clients = _members(inventory, only_clients=True)
    if names := sorted(name for name, is_alive in clients.items() if not is_alive or name in silent):
        raise CliError(f"these client agents have not reported their access settings: {', '.join(names)}")
    return ()


def _consul_keys(inventory: Inventory) -> Iterator[Affected]:
    """If the agent has Consul's files, yield its keys. Raises CliError with the hosts whose files were not read."""
    settings = {row["Name"]: row for row in inventory.read(inventory.api.agent.settings()) or ()}
    included = settings["node.include"]["Value"] if "node.include" in settings else []
    if not included and not any(row["Origin"] in (ORIGIN, DEFAULT_ORIGIN) for row in settings.values()):
        return
    agent = inventory.agent
    unread = set(_members(inventory, only_clients=False))
    if (config := local_configuration(agent, included)) is not None:
        unread.discard(agent["Config"]["NodeName"])
        yield from _keys_in(config | {"server": agent["Config"]["Server"]}, agent["Config"]["NodeName"])
    if unread:
        raise CliError(
            f"the configuration files of {', '.join(sorted(unread))} cannot be read from here. Run this command on "
            "each of those hosts as root, or pass their files to this release's lictor validate"
        )


def _keys_in(config: dict[str, Any], node: str) -> Iterator[Affected]:
    """Other errors are left out: an agent with a ``cluster.toml`` does not need a complete Consul configuration."""
    from node.config.consul.this_host import this_host
    from node.config.consul.translate import InvalidConsulConfig, translate

    try:
        translated = translate(config, this_host())
    except InvalidConsulConfig as error:
        translated = error.agent
        for key, _, text in (problem.partition(": ") for problem in error.problems):
            if key.rpartition(".")[2] in _REFUSED_KEYS:
                yield Affected("node", node, f"its agent will not start with {key}", f"{key} {text}")
    values = translated.tables["node"]
    for setting, listener, effect in _ENFORCED_SETTINGS:
        if setting in values and values.get(listener):
            yield Affected("node", node, f"{translated.origins[f'node.{setting}']} takes effect: {effect}")


RULES: tuple[Rule, ...] = (_looser_clients, _silent_clients, _consul_keys)

NOTES: tuple[str, ...] = (
    "Consul's serf_lan_allowed_cidrs, serf_wan_allowed_cidrs, segment, segments and partition stop an agent's start. "
    "So can cipher suites, curves and token_dirs. tls_min_version and unix_sockets take effect. The API does not "
    "show these keys: check each host that has Consul's files with this release's lictor validate.",
    "If the servers verify certificates, encrypt alone admits no new client agent or datacenter.",
    "Creating a join token also needs acl:write.",
    "An Envoy that lictor connect envoy has started on the agent's Unix socket needs a restart after a rollback.",
)
