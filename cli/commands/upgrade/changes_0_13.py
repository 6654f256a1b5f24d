"""What behaves differently from release 0.13.0 on."""

from __future__ import annotations

from cli.commands.upgrade.rules import Rule

RULES: tuple[Rule, ...] = ()

NOTES: tuple[str, ...] = (
    "On the leader, consul_raft_leader_lastContact is a summary with quantiles, instead of a gauge.",
    "In the JSON metrics, the consul.* counters and samples cover ten seconds, instead of the time since the start.",
    "Syslog lines start with the program's name, consul or lictor, and its PID in brackets.",
    "dns_config.soa.min_ttl takes effect, so resolvers cache negative responses for that long.",
    "A mesh host with a new encrypt and retry_join refuses the other cluster until you delete its tls directory.",
    "A reload keeps the services, sidecars and checks that the API has registered after a file.",
    "Each registration through the API restarts DeregisterCriticalServiceAfter.",
)
