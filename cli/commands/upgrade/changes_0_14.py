"""What behaves differently from release 0.14.0 on."""

from __future__ import annotations

from cli.commands.upgrade.rules import Rule

RULES: tuple[Rule, ...] = ()

NOTES: tuple[str, ...] = (
    "Automatic upstream ports skip those of a stopped sidecar, until its instance is deregistered.",
    "A wrapped command without a port that fails leaves its instance critical until its next start.",
    "A binding rule's negated test no longer matches a claim that is not mapped, or a list that is omitted.",
    "With builtin/ext-authz in proxy-defaults, setting a service or a port to tcp also needs mesh:write.",
    "Once the upgrade is finalized, a service-intentions entry with a JWT stays when its last source is deleted.",
    "operator federation promote needs -force if the primary cannot hand over its changes.",
)
