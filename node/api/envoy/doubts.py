"""Decides why a denied call may go on although Envoy has applied the denial. Pure."""

from collections.abc import Iterable

from node.api.envoy import listeners, rbac, tcp_admission
from node.api.envoy.resources import inspects_requests
from node.api.envoy.snapshot import Snapshot
from node.api.envoy.types import is_http
from node.backend.protocol.enforcement_rpcs import EnvoyDoubt


def about_new_calls(snapshot: Snapshot, remote: Iterable[Snapshot], *, has_admission: bool) -> EnvoyDoubt | None:
    """Return why a denied instance can still read from a TCP app. ``remote`` are for the callers of other clusters.

    ``has_admission``: whether Envoy and its bootstrap support :mod:`node.api.envoy.tcp_admission`.
    """
    has_custom_filters = bool(listeners.custom_filters_of(snapshot))
    if is_http(snapshot.self.protocol) or (has_admission and not has_custom_filters):
        return None
    if not any(map(_needs_admission, (snapshot, *remote))):
        return None
    return EnvoyDoubt.CUSTOM_FILTERS if has_custom_filters else EnvoyDoubt.OLD_BOOTSTRAP


def _needs_admission(snapshot: Snapshot) -> bool:
    access = rbac.access(snapshot.enforced())
    return not inspects_requests(snapshot, access) and bool(tcp_admission.distinguished_services(snapshot, access))


def about_open_calls(snapshot: Snapshot, *, closes_callers: bool, had_upstreams: bool) -> EnvoyDoubt | None:
    """Return which connections outlast a denial in an Envoy that is not known to have a short drain time.

    ``closes_callers``: whether :mod:`node.api.envoy.caller_clusters` covers all inbound connections.
    """
    if closes_callers:
        return EnvoyDoubt.UPSTREAM_CALLS if had_upstreams else None
    return EnvoyDoubt.HTTP_STREAMS if is_http(snapshot.self.protocol) else EnvoyDoubt.CONNECTIONS
