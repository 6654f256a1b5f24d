"""What behaves differently from release 0.11.0 on."""

from __future__ import annotations

from cli.commands.upgrade.changes_0_11_proxies import permissions_on_jwt_and_identity
from cli.commands.upgrade.read_only_tokens import holders_of_read_only_policy
from cli.commands.upgrade.rules import Rule

RULES: tuple[Rule, ...] = (holders_of_read_only_policy, permissions_on_jwt_and_identity)

NOTES: tuple[str, ...] = (
    "An agent whose HTTP, HTTPS or DNS address is :: also listens on all IPv4 addresses, unless it names one.",
    "A restarting agent opens its ports before it is ready, so probe it with an HTTP request instead of TCP.",
    "A DNS query for _NAME._udp gets no answer if all instances tagged udp fail, instead of the other instances.",
    "agent/checks lists a service's checks for a token with service:read, even without node:read.",
)
