"""Adapts a configuration for a proxy that lacks a capability (`raftstate.model.proxy.sidecar_headers`). Pure.

Sidecars of release 0.2.0 and older lack ``changes`` and ``gateways``. Those of 0.3.0 and older also lack ``routes``,
``clusters`` and ``transparent``. Those of 0.4.0 and older lack ``ports``, and those of 0.5.0 and older lack
``caller_address``, ``external_ports``, ``external_authz`` and ``ecdh_curves``.
Each shim names the last release that needs it.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain

from msgspec.structs import replace

from raftstate.model.proxy.external import ExternalService
from raftstate.model.proxy.plan import Plan, ResolverNode, SplitterNode, Target
from raftstate.model.proxy.request_tests import RequestTests
from raftstate.model.proxy.sidecar import SidecarSelf, SidecarUpstream
from raftstate.model.rows.intention import ALLOW_JWT, Intention
from raftstate.model.values.ecdh_curves import DEFAULT_CURVES

_REPLACE = "restart an older proxy with this release, or replace Envoy with a Lictor sidecar"


def remote_targets(plan: Plan | None) -> list[Target]:
    """Return a plan's targets in other clusters."""
    return [target for target in plan.targets.values() if target.cluster] if plan is not None else []


def without_remote_endpoints(upstream: SidecarUpstream) -> SidecarUpstream:
    """Adapt an upstream for release 0.3.0, which knows only the local trust domain. Local targets keep working."""
    plan = upstream.plan
    remote = remote_targets(upstream.plan)
    if plan is None or not remote:
        return upstream
    resolvers = [node for node in plan.nodes.values() if isinstance(node, ResolverNode)]
    if upstream.listener is None and all(plan.targets[node.target].cluster for node in resolvers):
        text = (
            f"this proxy cannot call {remote[0].description}, because it does not support other clusters; restart it "
            "with this release"
        )
        return replace(upstream, error=text, plan=None, targets={})
    return replace(upstream, targets=upstream.targets | {target.id: () for target in remote})


def without_gateways(upstream: SidecarUpstream) -> SidecarUpstream:
    """Adapt an upstream for a proxy that cannot use terminating gateways: Envoy, or release 0.2.0.

    If the upstream includes an external service, it is replaced by an error.
    """
    instances = chain(upstream.endpoints, *upstream.targets.values())
    if (external := next((instance for instance in instances if instance.gateway), None)) is None:
        return upstream
    text = (
        f"{external.service} is an external service, and only a current Lictor sidecar can reach it through the "
        f"terminating gateway {external.gateway}; restart an older sidecar, or replace Envoy with a Lictor sidecar"
    )
    return replace(upstream, error=text, endpoints=(), plan=None, targets={})


def without_named_ports(upstream: SidecarUpstream) -> SidecarUpstream:
    """Adapt an upstream for Envoy or release 0.4.0, which would deliver its calls to the default port."""
    plan = upstream.plan
    named = [target for target in plan.targets.values() if target.port] if plan is not None else []
    if plan is not None and named and (plan.http_routes or len(named) < len(plan.targets)):  # the others keep working
        return replace(upstream, targets=upstream.targets | {target.id: () for target in named})
    if port := next((item.port for item in named), "") or next((item.port_name for item in upstream.endpoints), ""):
        text = f"only a current Lictor proxy can call the port {port}, which is not the default port; {_REPLACE}"
        return replace(upstream, error=text, endpoints=(), plan=None, targets={})
    return upstream


def without_port_numbers(upstream: SidecarUpstream) -> SidecarUpstream:
    """Adapt an on-demand upstream for release 0.4.0, which delivers every dialed number to the default port."""
    if not any(upstream.ports.values()):
        return upstream
    text = f"{upstream.service} has several ports, which this transparent proxy cannot tell apart; {_REPLACE}"
    return replace(upstream, error=text, endpoints=(), plan=None, targets={}, ports={})


def describe_unsupported(rule_names: str, intentions: Iterable[Intention]) -> str:
    """Describe the rules and intentions that release 0.2.0 cannot apply; empty if there are none."""
    requires_jwt = any(
        ALLOW_JWT in (intention.action, *(permission.action for permission in intention.permissions))
        for intention in intentions
    )
    problems = (
        rule_names and f"{rule_names}: not applied",
        "requests that require a JWT are rejected" if requires_jwt else "",
    )
    return "; ".join(filter(None, problems))


def describe_loopback_source(me: SidecarSelf | None) -> str:
    """Describe that release 0.5.0 ignores ``CallerAddress``; empty if that makes no difference."""
    if me is None or not (me.remote_source and me.local_port):
        return ""
    return "its app still sees mesh callers at 127.0.0.1"


def describe_external_ports(services: Iterable[ExternalService]) -> str:
    """Describe the intentions that a terminating gateway of release 0.5.0 misapplies; empty if there are none."""
    names = [item.name for item in services if item.port_name and any(row.ports for row in item.intentions)]
    return f"the Ports of intentions are not enforced for {', '.join(names[:5])}" if names else ""


def describe_curves(me: SidecarSelf | None) -> str:
    """Describe that release 0.5.0 ignores ``ECDHCurves``; empty if none are set."""
    return "ECDHCurves are not applied" if me is not None and me.ecdh_curves != DEFAULT_CURVES else ""


def describe_connection_faults(tests: Iterable[RequestTests]) -> str:
    """Describe that release 0.6.0 ignores the ``Connections`` of ``request-tests``; empty if there are none."""
    return next((f"the Connections of {test.display_name} are not applied" for test in tests if test.connections), "")


def describe_sticky_splits(upstreams: Iterable[SidecarUpstream]) -> str:
    """Describe that release 0.6.0 ignores the ``Sticky`` of a splitter; empty if there is none."""
    nodes = (node for item in upstreams if item.plan is not None for node in item.plan.nodes.values())
    is_sticky = any(isinstance(node, SplitterNode) and node.sticky for node in nodes)
    return "it splits requests at random, although a service-splitter is Sticky" if is_sticky else ""
