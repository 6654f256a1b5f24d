"""Former new defaults (`raftstate.model.rows.new_defaults`), which now apply in every cluster.

Their names are still recorded, and ``NewDefaults`` may still hold them, but this release follows neither.
"""

from typing import NamedTuple


class RetiredDefault(NamedTuple):
    """A behavior that a cluster could once turn off."""

    name: str
    cost: str
    """What changes for a cluster in which it was off."""
    alternative: str = ""
    """How to get the former behavior, if a setting gives it."""


RETIRED_DEFAULTS = {
    item.name: item
    for item in (
        RetiredDefault(
            "remote-caller-address",
            "in transparent mode, an app that trusts localhost no longer trusts mesh callers",
            'set CallerAddress = "loopback" in service-defaults',
        ),
        RetiredDefault(
            "proxy-from-environment",
            "requests to identity providers, ACME servers and Vault follow HTTPS_PROXY",
            "add their hosts to NO_PROXY",
        ),
        RetiredDefault(
            "gateway-limits",
            "the limits in routes and in ingress-gateway entries take effect, and can reject requests",
        ),
        RetiredDefault(
            "agent-limits",
            "request_limits, rpc_rate and raft_multiplier take effect, and the rates can reject requests",
        ),
        RetiredDefault(
            "drain-on-leave",
            "calls in flight outlast the deregistration of their instance by up to five minutes",
            'set DrainTimeout = "0s" in the mesh entry',
        ),
        RetiredDefault(
            "kubernetes-service-routing",
            "the router, splitter and resolver of a Kubernetes Service apply to its ClusterIP, and can move calls",
        ),
        RetiredDefault(
            "wait-for-app",
            "a new instance is critical until its app listens, so one that never listens stays critical",
        ),
        RetiredDefault(
            "delete-service-tokens",
            "on a server, lictor services remove deletes the token of a service's last instance",
        ),
        RetiredDefault(
            "canary-client-errors",
            "a new canary is rolled back at fewer client errors",
            "start it with -client-error-margin 1.5x,25%",
        ),
        RetiredDefault(
            "access-logs",
            "the built-in sidecars and gateways write the logs that AccessLogs in proxy-defaults enables",
        ),
        RetiredDefault(
            "history-needs-write",
            "a token needs write permission on an object to see its old values in the history",
        ),
        RetiredDefault(
            "replace-separate-checks",
            "?replace-existing-checks also deletes the checks that were registered separately",
            "add ?keep-separate-checks to the request",
        ),
        RetiredDefault(
            "filter-any-element",
            "in filters, !=, not in, not matches and is empty hold if they hold for any element of a list",
            'negate the whole comparison, as in: not Checks.Status == "critical"',
        ),
    )
}
