"""What behaves differently from release 0.9.0 on."""

from __future__ import annotations

from cli.commands.upgrade.rules import Rule

RULES: tuple[Rule, ...] = ()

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
