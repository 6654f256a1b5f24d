"""What behaves differently from release 0.9.0 on."""

from __future__ import annotations

from collections.abc import Iterator

from cli.commands.upgrade.inventory import Inventory
from cli.commands.upgrade.rules import Affected, Rule

_ALIVE = 1
_FAILED = 4


def _ephemeral_hosts(inventory: Inventory) -> Iterator[Affected]:
    """The API shows which join tokens are ephemeral, but not which hosts have used them."""
    change = "its ephemeral hosts are expelled ten times later if several fall silent together"
    for row in inventory.read(inventory.api.hosts.join_tokens()) or ():
        if row.get("Ephemeral"):
            yield Affected("join-token", row["Name"], change, "run lictor leave on a host before you terminate it")


def _silent_clients(inventory: Inventory) -> Iterator[Affected]:
    change = "it is no longer removed automatically while at least half of the client agents are silent"
    members = inventory.read(inventory.api.agent.members()) or ()
    clients = [row for row in members if row["Tags"].get("role") == "node" and row["Status"] in (_ALIVE, _FAILED)]
    silent = [row["Name"] for row in clients if row["Status"] == _FAILED]
    if len(silent) >= 2 and 2 * len(silent) >= len(clients):
        yield from (Affected("node", name, change, f"if it is gone for good: lictor expel {name}") for name in silent)


RULES: tuple[Rule, ...] = (_ephemeral_hosts, _silent_clients)

NOTES: tuple[str, ...] = (
    "A server's ID in operator/raft/configuration and operator/autopilot/health is now its node ID, as in Consul. "
    "Scripts that need its name must read Node or Name.",
    "When lictor lock stops a job, it now ends every process that the job has started, including daemons.",
    "The default load balancing policy now also moves calls from a busy instance, and from the slower one of two. "
    "Set round_robin where calls must stay evenly spread.",
    "Envoy no longer fails over because of an application's own 502, 503 or 504 responses. It recognizes a dead "
    "application once that application's sidecar is reloaded, or its Envoy is restarted with a new bootstrap.",
    "Servers that have all lost their data, but not their TLS directory, no longer start an empty cluster on their "
    "own. Scripts that rely on that must run lictor operator raft new-cluster. Local clusters are not affected.",
    "Dead nodes stay in the catalog while at least half of the client agents are silent, and ephemeral hosts that "
    "fail together are expelled ten times later. Run lictor leave before you terminate a host.",
    "A server that has lost its data and also changed its address waits ten minutes before it rejoins, because it "
    "may be a copy. lictor operator raft remove-peer ends the wait.",
    "lictor snapshot agent deletes only the backups that it has listed for the same cluster. After you rebuild or "
    "recover a cluster, delete the earlier backups yourself.",
)
