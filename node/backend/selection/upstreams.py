"""Resolves an upstream ``NAME[=SERVICE][:PORT]`` to a service. Pure.

The upstream resolves to the service named SERVICE, or else NAME. If no such service exists, it resolves to the
service on PORT that the source may reach. It is an error if there is no such service, or more than one. The port of
the sidecar's own app resolves to that app.
"""

import shlex
from collections.abc import Collection, Iterable

import msgspec

from proxy.authz import Policy
from raftstate.model.rows.catalog import KIND_CONNECT_PROXY, ServiceInstance, Upstream
from raftstate.model.values.identity import Identity


class Resolution(msgspec.Struct, frozen=True):
    """The result: a service, the sidecar's own app (``loopback_port``), or an ``error``."""

    service: str = ""
    loopback_port: int = 0
    error: str = ""
    denied: str = ""
    """The service on the port, if the error is that no intention lets the source reach it."""
    port: str = ""
    """The named port for which the discovery chain is compiled; empty for the full chain."""


def resolve(
    upstream: Upstream,
    source: Identity,
    local_port: int,
    services: Collection[str],
    on_port: Iterable[ServiceInstance],
    policy: Policy,
) -> Resolution:
    """Resolve one upstream of ``source``'s sidecar, whose app listens on ``local_port`` (0 if it has no port).

    ``services`` are the names in the catalog, ``on_port`` the instances registered on the upstream's port.
    """
    name = upstream.destination_name
    port = upstream.destination_port
    label = upstream.upstream_name or name
    if name and (name in services or not port):
        # A named service also resolves if it is not registered yet; it just has no instances.
        return Resolution(service=name)
    if not name and upstream.upstream_name in services:
        return Resolution(service=upstream.upstream_name)
    if not port:
        return Resolution(error=f"upstream {label!r}: no service has that name; specify one as {label}=SERVICE")
    if port == local_port:
        return Resolution(service=source.service, loopback_port=port)
    return _by_port(label, port, source, list(on_port), policy)


def _by_port(label: str, port: int, source: Identity, rows: list[ServiceInstance], policy: Policy) -> Resolution:
    candidates = sorted(
        {row.service for row in rows if row.kind != KIND_CONNECT_PROXY and row.service != source.service}
    )
    reachable = sorted(
        {
            row.service
            for row in rows
            if row.service in candidates and policy.decide(source, row.service, row.id).allowed
        }
    )
    if len(reachable) == 1:
        return Resolution(service=reachable[0])
    caller = source.instance or source.service
    if reachable:
        names = ", ".join(reachable)
        return Resolution(
            error=(
                f"upstream {label!r}: {caller} may reach several services on port {port}: {names}; "
                f"specify one, such as {label}={reachable[0]}:{port}"
            )
        )
    if candidates:
        return Resolution(
            error=(
                f"upstream {label!r}: port {port} belongs to {', '.join(candidates)}, but no intention lets {caller} "
                f"reach it; create one: lictor intentions create -from {shlex.quote(caller)} "
                f"-to {shlex.quote(candidates[0])}"
            ),
            denied=candidates[0],
        )
    return Resolution(
        error=(
            f"upstream {label!r}: no service has that name, and none is registered on port {port}; register it, or "
            f"specify a service as {label}=SERVICE"
        )
    )
