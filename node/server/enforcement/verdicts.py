"""Judges the proxies of one node by its last report, by the catalog and by their ports. Pure.

A stopped sidecar needs no confirmation of its own once its agent has cached the change, and its port refuses
connections.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from node.backend.port_probe import Port
from node.backend.protocol.enforcement_rpcs import ProxyStatus, Reason, State
from node.server.enforcement.removed import RemovedProxies
from node.server.enforcement.scope import Scope
from raftstate.model.rows.catalog import (
    CRITICAL,
    SERF_HEALTH,
    STREAM_CHECK,
    Check,
    ServiceInstance,
    is_agent_down,
    is_listening_check,
)
from raftstate.state.catalog_tables import destination_of
from raftstate.state.store import Store


class Verdict(msgspec.Struct, frozen=True):
    """What is known about one proxy."""

    node: str
    status: ProxyStatus
    address: tuple[str, int] | None = None
    """Set if the verdict depends on that port; see `with_port`."""
    is_removed: bool = False
    """Whether it has left the catalog, and no agent follows it."""


def verdicts_of(
    store: Store,
    node: str,
    registered: Sequence[ServiceInstance],
    reported: Sequence[ProxyStatus],
    age_s: Callable[[int], float],
) -> Iterator[Verdict]:
    """Yield a verdict for each affected proxy that is in the catalog, or that a live agent has reported.

    ``age_s`` returns how old an index is at least.
    """
    row = store.nodes.rows.get(node)
    if row is None:
        return
    liveness = store.checks.rows.get((node, SERF_HEALTH))
    has_failed = liveness is not None and is_agent_down(liveness)
    statuses = _by_id(reported)
    for proxy in registered:
        checks = store.checks.by_instance.get((node, proxy.id), {})
        status = _status_of(proxy, checks, statuses.pop(proxy.id, None), age_s, has_agent=liveness is not None)
        if _is_behind(status) and has_failed:
            status = replace(status, reason=Reason.HOST_FAILED)
        needs_port = status.reason is Reason.HOST_FAILED or (status.reason is not None and not _may_run(status))
        yield Verdict(node, status, (proxy.address or row.address, proxy.port) if needs_port else None)
    # These are draining, or may start from the agent's cache, or their registration is on its way.
    for status in () if has_failed or liveness is None else statuses.values():
        if not _is_lost(status):
            yield Verdict(node, status)


def verdicts_of_removed(
    store: Store, node: str, removed: RemovedProxies, reported: Sequence[ProxyStatus] | None, scope: Scope
) -> Iterator[Verdict]:
    """Yield a verdict for each of a node's removed proxies that has neither confirmed nor been seen to end.

    ``reported`` is None if no server has a report of that node.
    """
    if node not in removed.by_node:
        return
    liveness = store.checks.rows.get((node, SERF_HEALTH))
    has_agent = liveness is not None and not is_agent_down(liveness)
    statuses = _by_id(reported or ())
    for proxy in removed.by_node[node]:
        if (status := statuses.get(proxy.id)) is None:
            # An agent reports a proxy until it has ended, but a host's last report may be older than the proxy.
            may_run = not has_agent and (reported is None or proxy.is_with_host) and scope.covers(store, proxy)
            status = ProxyStatus(proxy.id, proxy.service, may_run, Reason.UNCONFIRMED, has_report=False)
        is_unfollowed = _is_lost(status) or (status.is_running and not has_agent)
        if not is_unfollowed or status.reason is None or removed.is_gone(proxy):
            continue
        if _is_behind(status) or _is_lost(status):
            status = replace(status, is_running=True, reason=Reason.OTHER_PROXY)
            yield Verdict(node, status, (proxy.address, proxy.port), is_removed=True)
        else:
            yield Verdict(node, status)


def with_port(verdict: Verdict, port: Port) -> Verdict:
    """Complete a verdict with the response of its port."""
    status = verdict.status
    if verdict.is_removed:  # a proxy that drains may have closed its port, and still have calls
        reason = Reason.AGENT_FAILED if port is Port.ACCEPTS else status.reason
        return Verdict(verdict.node, replace(status, reason=reason), is_removed=True)
    if port is Port.ACCEPTS:
        reason = Reason.AGENT_FAILED if status.reason is Reason.HOST_FAILED else status.reason
        return Verdict(verdict.node, replace(status, reason=reason, is_running=True))
    if status.reason is Reason.HOST_FAILED:
        return Verdict(verdict.node, status)
    return Verdict(verdict.node, replace(status, reason=None))


def _status_of(
    proxy: ServiceInstance,
    checks: Mapping[tuple[str, str], Check],
    reported: ProxyStatus | None,
    age_s: Callable[[int], float],
    *,
    has_agent: bool,
) -> ProxyStatus:
    service = destination_of(proxy)
    if proxy.proxy is None:
        return ProxyStatus(proxy.id, service, True, Reason.NATIVE)
    stream = next((check for check in checks.values() if has_agent and check.name == STREAM_CHECK), None)
    if reported is not None and (stream is not None or reported.reason is not Reason.DISCONNECTED):
        return reported
    if stream is not None:
        is_running = stream.status != CRITICAL
        lag_s = age_s(stream.modify_index)
        return ProxyStatus(proxy.id, service, is_running, Reason.UNCONFIRMED, lag_s, has_report=False)
    own_checks = [check for check in checks.values() if is_listening_check(check)]
    may_run = reported is not None or all(check.status != CRITICAL for check in own_checks)
    return ProxyStatus(proxy.id, service, may_run, Reason.OTHER_PROXY)


def _by_id(statuses: Sequence[ProxyStatus]) -> dict[str, ProxyStatus]:
    """During a reload, a proxy has several processes. One that has not confirmed stands for all."""
    ordered = sorted(statuses, key=lambda status: (_is_behind(status), status.reason is not None, status.is_running))
    return {status.id: status for status in ordered}


def _is_behind(status: ProxyStatus) -> bool:
    return status.reason is not None and status.reason.state is State.BEHIND


def _is_lost(status: ProxyStatus) -> bool:
    """Whether its agent has neither its registration nor its stream, and has not seen it end."""
    return not status.is_running and status.reason is Reason.OTHER_PROXY


def _may_run(status: ProxyStatus) -> bool:
    """A proxy that is behind counts even if it has stopped, because it could start with its agent's old views."""
    return status.is_running or _is_behind(status)
