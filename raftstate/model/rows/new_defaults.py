"""Defaults that a release changes only for new clusters, because existing ones may depend on the former behavior.

A cluster records the new defaults of the release that creates it. ``NewDefaults`` in the ``mesh`` entry turns each
one on or off in any cluster, and an entry that omits one changes nothing.
The query ``config.new_defaults`` returns the recorded names, and each default's code tests that result.

``lictor check`` and ``lictor upgrade -dry-run`` report each of `NEW_DEFAULTS` on which nobody has decided, and
``python -m cli.reference`` lists them in the manual. Add no more: each keeps two behaviors alive.
"""

from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from raftstate.model.rows.kv import INTERNAL_PREFIX
from raftstate.model.rows.retired_defaults import RETIRED_DEFAULTS

KEY = INTERNAL_PREFIX + "new-defaults"
"""The KV key with the names of those that are on, separated by spaces."""


class NewDefault(NamedTuple):
    """One changed default."""

    name: str
    former_behavior: str
    """What happens without it, and why that matters."""
    page: str
    """Where the manual describes it."""
    since: str
    """The first release whose new clusters have it."""
    effect: str
    """What happens with it, as Markdown for the reference."""

    @property
    def remedy(self) -> str:
        """How to decide on it."""
        return (
            f'read {self.page}, then set NewDefaults = {{ "{self.name}" = true }} in the mesh entry, or false to '
            "keep this behavior"
        )


CLUSTER_SETTINGS = NewDefault(
    "cluster-settings",
    "hosts keep the default policies, DNS domain and heartbeat timings that they copied when they joined, even after "
    "the servers' configuration changes",
    "docs/tasks/hosts.md#change-a-setting-on-all-nodes",
    since="0.7.0",
    effect="A change in a server's configuration applies to all nodes, and hosts give up the values that an older "
    "release copied at their join.",
)
RENEW_EXPIRED_CERTIFICATES = NewDefault(
    "renew-expired-certificates",
    "a host whose node certificate expires while it is off must join again with a new token",
    "docs/concepts/security.md#expired-node-certificates",
    since="0.8.0",
    effect="A host that was not expelled may renew its expired node certificate.",
)
HISTORY_VALUES = NewDefault(
    "history-values",
    "the history keeps no old values, so it has no diffs, and lictor undo cannot revert a mistake",
    "docs/tasks/history.md",
    since="0.8.0",
    effect="The history keeps old values, for diffs and `lictor undo`. Destructive commands print how to undo them, "
    "to standard error.",
)
NAMES_IGNORE_CASE = NewDefault(
    "names-ignore-case",
    "the entries of db do not apply to a service DB, and registering the node N2 beside n2 creates a second node",
    "docs/reference/http-api.md#the-case-of-names",
    since="0.10.0",
    effect="A service's defaults, router, splitter and resolver apply to every spelling of its name, and catalog "
    "writes find a node in any spelling. You can set it once the upgrade is finalized.",
)
READ_ONLY_READS_ACLS = NewDefault(
    "read-only-reads-acls",
    "the policy builtin/global-read-only lacks acl:read, so its tokens cannot list policies and tokens as they can "
    "in Consul",
    "docs/reference/acl.md#built-in-policies",
    since="0.11.0",
    effect="`builtin/global-read-only` includes `acl:read`, as in Consul.",
)
NEW_DEFAULTS = {
    item.name: item
    for item in (
        CLUSTER_SETTINGS,
        RENEW_EXPIRED_CERTIFICATES,
        HISTORY_VALUES,
        NAMES_IGNORE_CASE,
        READ_ONLY_READS_ACLS,
    )
}
ALL_NAMES = (*RETIRED_DEFAULTS, *NEW_DEFAULTS)
"""What ``NewDefaults`` may name, and what a new cluster records."""
CREATED_BY_0_7 = (
    b"remote-caller-address proxy-from-environment gateway-limits agent-limits drain-on-leave cluster-settings "
    b"kubernetes-service-routing"
)
"""The value of `KEY` in a cluster that 0.7.0 has created, until a choice sorts it. Such a cluster has always had
``delete-service-tokens``, for which 0.7.0 has no name."""


def choices(mesh: Mapping[str, Any] | None) -> Mapping[str, bool]:
    """Return the ``NewDefaults`` of a stored ``mesh`` entry."""
    return (mesh or {}).get("NewDefaults") or {}


def undecided(in_effect: Collection[str], mesh: Mapping[str, Any] | None) -> list[NewDefault]:
    """Return the new defaults that a cluster has neither adopted nor declined."""
    decided = {*in_effect, *choices(mesh)}
    return [item for name, item in NEW_DEFAULTS.items() if name not in decided]


def with_retired(recorded: Collection[str]) -> list[str]:
    """Return the names that are in effect: those that are recorded, and all retired ones."""
    return list(dict.fromkeys((*recorded, *RETIRED_DEFAULTS)))


def retired_choice_problem(mesh: Mapping[str, Any], stored: Mapping[str, Any] | None) -> str:
    """Return why a ``mesh`` entry may not replace the stored one: it turns a retired default off. Empty if it may."""
    for name, default in RETIRED_DEFAULTS.items():
        if choices(mesh).get(name) is False and choices(stored).get(name) is not False:
            advice = f". For the former behavior, {default.alternative}" if default.alternative else ""
            return f"mesh 'mesh': NewDefaults: {name} always applies, and cannot be false. Remove it{advice}"
    return ""
