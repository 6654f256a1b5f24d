"""Defaults that a release changes only for new clusters, because existing ones may depend on the former behavior.

A cluster records the new defaults of the release that creates it. ``NewDefaults`` in the ``mesh`` entry turns each
one on or off in any cluster, and an entry that omits one changes nothing.
The query ``config.new_defaults`` returns the names of those in effect.

To change a default, add it to `NEW_DEFAULTS`, and have its code test that query's result. ``lictor check`` and
``lictor upgrade -dry-run`` then report it wherever nobody has decided on it, and ``python -m cli.reference`` adds it
to the manual.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from raftstate.model.rows.kv import INTERNAL_PREFIX

KEY = INTERNAL_PREFIX + "new-defaults"
"""The KV key with the names of those in effect, separated by spaces."""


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


REMOTE_CALLER_ADDRESS = NewDefault(
    "remote-caller-address",
    "transparent sidecars connect to their apps from 127.0.0.1, so an app that trusts localhost, such as PostgreSQL, "
    "trusts every allowed caller",
    "docs/reference/transparent-proxy.md#the-callers-address",
    since="0.6.0",
    effect="In transparent mode, applications see mesh callers at an address other than loopback.",
)
PROXY_FROM_ENVIRONMENT = NewDefault(
    "proxy-from-environment",
    "requests to identity providers, ACME servers and Vault ignore HTTPS_PROXY, so they fail where only a proxy has "
    "access",
    "docs/tasks/http-proxy.md",
    since="0.6.0",
    effect="Requests to identity providers, ACME servers and Vault follow `HTTPS_PROXY`.",
)
GATEWAY_LIMITS = NewDefault(
    "gateway-limits",
    "gateways ignore the limits and passive health checks in routes and in ingress-gateway entries",
    "docs/reference/gateways.md#upstream-limits",
    since="0.6.0",
    effect="Gateways apply the limits in routes and in `ingress-gateway` entries.",
)
AGENT_LIMITS = NewDefault(
    "agent-limits",
    "nodes ignore request_limits, rpc_rate and raft_multiplier in their configuration",
    "docs/tasks/overload.md",
    since="0.7.0",
    effect="Nodes apply the request rates and the Raft multiplier in their configuration.",
)
DRAIN_ON_LEAVE = NewDefault(
    "drain-on-leave",
    "calls in flight are closed when their instance deregisters or leaves a subset, so a deploy fails them",
    "docs/tasks/deploy.md#set-the-drain-time",
    since="0.7.0",
    effect="Calls to an instance that deregisters or leaves a subset get a drain time of five minutes instead of "
    "none.",
)
CLUSTER_SETTINGS = NewDefault(
    "cluster-settings",
    "hosts keep the default policies, DNS domain and heartbeat timings that they copied when they joined, even after "
    "the servers' configuration changes",
    "docs/tasks/settings.md#on-all-nodes",
    since="0.7.0",
    effect="A change in a server's configuration applies to all nodes, and hosts give up the values that an older "
    "release copied at their join.",
)
KUBERNETES_SERVICE_ROUTING = NewDefault(
    "kubernetes-service-routing",
    "calls to a ClusterIP ignore the router, splitter and resolver of its Kubernetes Service, and subsets cannot "
    "select pods by label",
    "docs/tasks/kubernetes-mesh.md#routing-entries",
    since="0.7.0",
    effect="Calls to a ClusterIP follow the entries of its Service, and subsets see pod labels.",
)
WAIT_FOR_APP = NewDefault(
    "wait-for-app",
    "an instance without a health check is healthy as soon as its sidecar runs, so it gets calls while its "
    "application is still starting",
    "docs/tasks/deploy.md#new-instances",
    since="0.8.0",
    effect="A new instance is unhealthy in the mesh until its application listens.",
)
DELETE_SERVICE_TOKENS = NewDefault(
    "delete-service-tokens",
    "on a server, lictor services remove keeps the token of a service's last instance, so it stays valid",
    "docs/tasks/services.md",
    since="0.7.0",
    effect="On a server, `lictor services remove` deletes the token of a service's last instance. You can set it "
    "since 0.8.0.",
)
RENEW_EXPIRED_CERTIFICATES = NewDefault(
    "renew-expired-certificates",
    "a host whose node certificate expires while it is off must join again with a new token",
    "docs/concepts/security.md#expired-node-certificates",
    since="0.8.0",
    effect="A host that was not expelled may renew its expired node certificate.",
)
CANARY_CLIENT_ERRORS = NewDefault(
    "canary-client-errors",
    "a canary may have 25 points more client errors than the stable version instead of 10, so a release that "
    "responds to a fifth of its calls with 404 is promoted",
    "docs/tasks/canary.md#how-it-decides",
    since="0.8.0",
    effect="A canary's default margin for client errors is `1.2x,10%` instead of `1.5x,25%`, once the upgrade is "
    "finalized.",
)
HISTORY_VALUES = NewDefault(
    "history-values",
    "the history keeps no old values, so it has no diffs, and lictor undo cannot revert a mistake",
    "docs/tasks/history.md",
    since="0.8.0",
    effect="The history keeps old values, for diffs and `lictor undo`. Destructive commands print how to undo them, "
    "to standard error.",
)
ACCESS_LOGS = NewDefault(
    "access-logs",
    "only Envoy follows AccessLogs in proxy-defaults, so the built-in sidecars and gateways write no such log",
    "docs/tasks/monitoring.md#access-logs",
    since="0.9.0",
    effect="The built-in sidecars and gateways follow `AccessLogs` in `proxy-defaults`.",
)
HISTORY_NEEDS_WRITE = NewDefault(
    "history-needs-write",
    "a token that may only read an object sees its old values in the history, even those that were deleted before "
    "the token existed",
    "docs/tasks/history.md#deleted-secrets",
    since="0.9.0",
    effect="Values in the history need write permission on their object, instead of read permission.",
)
FILTER_ANY_ELEMENT = NewDefault(
    "filter-any-element",
    'a negated filter applies to a list as a whole, so Checks.Status != "passing" misses a failing instance that '
    "also has a passing check",
    "docs/reference/http-api.md#filters",
    since="0.10.0",
    effect="In filters, `!=`, `not in`, `not matches` and `is empty` hold if they hold for any element of a list, as "
    "in Consul.",
)
NAMES_IGNORE_CASE = NewDefault(
    "names-ignore-case",
    "the entries of db do not apply to a service DB, and registering the node N2 beside n2 creates a second node",
    "docs/reference/http-api.md#the-case-of-names",
    since="0.10.0",
    effect="A service's defaults, router, splitter and resolver apply to every spelling of its name, and catalog "
    "writes find a node in any spelling. You can set it once the upgrade is finalized.",
)
REPLACE_SEPARATE_CHECKS = NewDefault(
    "replace-separate-checks",
    "?replace-existing-checks keeps a service's checks that were registered separately, so a check that a deployment "
    "has dropped can keep the service out of discovery",
    "docs/reference/http-api.md#services-and-health-checks",
    since="0.11.0",
    effect="`?replace-existing-checks` also removes the checks that were registered separately, as in Consul.",
)
READ_ONLY_READS_ACLS = NewDefault(
    "read-only-reads-acls",
    "the policy builtin/global-read-only lacks acl:read, so its tokens cannot list policies and tokens as they can "
    "in Consul",
    "docs/tasks/acl.md#built-in-policies",
    since="0.11.0",
    effect="`builtin/global-read-only` includes `acl:read`, as in Consul.",
)
NEW_DEFAULTS = {
    item.name: item
    for item in (
        REMOTE_CALLER_ADDRESS,
        PROXY_FROM_ENVIRONMENT,
        GATEWAY_LIMITS,
        AGENT_LIMITS,
        DRAIN_ON_LEAVE,
        CLUSTER_SETTINGS,
        KUBERNETES_SERVICE_ROUTING,
        WAIT_FOR_APP,
        DELETE_SERVICE_TOKENS,
        RENEW_EXPIRED_CERTIFICATES,
        CANARY_CLIENT_ERRORS,
        HISTORY_VALUES,
        ACCESS_LOGS,
        HISTORY_NEEDS_WRITE,
        FILTER_ANY_ELEMENT,
        NAMES_IGNORE_CASE,
        REPLACE_SEPARATE_CHECKS,
        READ_ONLY_READS_ACLS,
    )
}
CREATED_BY_0_7 = (
    b"remote-caller-address proxy-from-environment gateway-limits agent-limits drain-on-leave cluster-settings "
    b"kubernetes-service-routing"
)
"""The value of `KEY` in a cluster that 0.7.0 has created, until a choice sorts it. Such a cluster has always had
`DELETE_SERVICE_TOKENS`, for which 0.7.0 has no name."""


def choices(mesh: Mapping[str, Any] | None) -> Mapping[str, bool]:
    """Return the ``NewDefaults`` of a stored ``mesh`` entry."""
    return (mesh or {}).get("NewDefaults") or {}


def undecided(in_effect: Collection[str], mesh: Mapping[str, Any] | None) -> list[NewDefault]:
    """Return the new defaults that a cluster has neither adopted nor declined."""
    decided = {*in_effect, *choices(mesh)}
    if "DrainTimeout" in (mesh or {}):
        decided.add(DRAIN_ON_LEAVE.name)
    return [item for name, item in NEW_DEFAULTS.items() if name not in decided]
