"""What behaves differently from release 0.10.0 on."""

from __future__ import annotations

from cli.commands.upgrade.changes_0_10_proxies import envoy_routes, newly_matching_rules
from cli.commands.upgrade.hidden_nodes import tokens_with_hidden_nodes
from cli.commands.upgrade.negated_filters import subsets_with_negated_filters
from cli.commands.upgrade.rules import Rule
from cli.commands.upgrade.spellings import (
    denials_for_other_spellings,
    entries_for_other_spellings,
    objects_that_differ_in_case,
)

RULES: tuple[Rule, ...] = (
    objects_that_differ_in_case,
    entries_for_other_spellings,
    denials_for_other_spellings,
    tokens_with_hidden_nodes,
    subsets_with_negated_filters,
    newly_matching_rules,
    envoy_routes,
)

NOTES: tuple[str, ...] = (
    "An Envoy whose permissions match on paths or headers drains its inbound connections once when its agent is "
    "upgraded. Restart each Envoy with a new bootstrap afterwards. It then normalizes a path only for callers whose "
    "permissions match on paths.",
    "An ephemeral host that is shut down cleanly is deregistered, instead of turning critical.",
    "A read that reaches no server fails with 500 instead of 503. A blocking query for an index that the cluster has "
    "not reached returns after 5 s.",
    "Once the upgrade is finalized, delete-cas of an absent node, service or check fails its transaction, as in "
    "Consul. Use delete where the object may be absent.",
    "A Docker check is now critical, instead of warning, if its container or the engine is not running.",
)
