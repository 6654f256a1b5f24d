"""What behaves differently from release 0.10.0 on."""

from __future__ import annotations

from cli.commands.upgrade.rules import Rule

RULES: tuple[Rule, ...] = ()

NOTES: tuple[str, ...] = (
    "An ephemeral host that is shut down cleanly is deregistered, instead of turning critical.",
    "A read that reaches no server fails with 500 instead of 503. A blocking query for an index that the cluster has "
    "not reached returns after 5 s.",
)
