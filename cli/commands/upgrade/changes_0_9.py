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
)
