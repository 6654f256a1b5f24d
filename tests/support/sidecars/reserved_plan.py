"""Gives a sidecar reserved ports instead of automatic ones."""

from dataclasses import replace

import msgspec

from node.processes.sidecar.plan import SidecarPlan
from tests.support.ports import free_ports


def with_reserved_ports(plan: SidecarPlan) -> SidecarPlan:
    """Return the plan with a reserved port for its mesh listener and for each upstream, unless they have one.

    All test processes share the automatic ports. Once a sidecar stops, another test's sidecar may take its ports: it
    then cannot restart, and its callers reach the wrong sidecar.
    """
    mesh_port, *ports = free_ports(1 + len(plan.upstreams))
    upstreams = (
        replace(spec, bind_port=spec.bind_port or port) for spec, port in zip(plan.upstreams, ports, strict=True)
    )
    return replace(
        plan,
        public=msgspec.structs.replace(plan.public, port=plan.public.port or mesh_port),
        upstreams=tuple(upstreams),
    )
