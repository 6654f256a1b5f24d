"""Keeps ``lictor why`` from reporting as absent what ACLs hide from the request's token.

The result depends only on the token's rules and on what it may read, so it reveals nothing hidden.
"""

from __future__ import annotations

from collections.abc import Container, Sequence

from node.diagnosis.instance_status import NOT_REGISTERED, InstanceStatus, Reason
from node.diagnosis.why import hidden
from node.http.context import Context
from node.http.endpoints.mesh_status import SIDECAR_SUFFIX


def hidden_instances(
    ctx: Context, service: str, instances: Sequence[InstanceStatus], catalog: Container[str]
) -> Reason | None:
    """Return the missing permission, if it may be why a service has no instance, sidecar or terminating gateway.

    ``catalog``: the names of the registered services that the token may read.
    """
    if ctx.reader is None:
        return None
    if not instances:
        if not ctx.may_read("service", service):
            return hidden(f"any instance of {service}", f"service:read on {service}")
        return hidden_nodes(ctx, service) if service in catalog else None
    if all(item.lacks_gateway for item in instances) and not ctx.reader.can_read_all("service", "node"):
        return hidden(f"a terminating gateway for {service}", "service:read on the gateway and node:read on its node")
    sidecar = service + SIDECAR_SUFFIX
    if all(item.sidecar == NOT_REGISTERED for item in instances) and not ctx.may_read("service", sidecar):
        return hidden(f"a sidecar of {service}", f"service:read on {sidecar}")
    return None


def hidden_nodes(ctx: Context, service: str) -> Reason | None:
    """Return the missing permission for a service without visible instances, unless the token may read all nodes."""
    if ctx.reader is None or ctx.reader.can_read_all("node"):
        return None
    return hidden(f"any instance of {service}", "node:read on the nodes that run it")
