"""Replaces the addresses of a mesh service's instances in the responses for a transparent proxy's app. Pure.

A real address would let the app's call bypass the mesh, and cannot tell apart two instances on one host.

Aliases are not stored. After a reload, the sidecar recomputes them from its upstreams, and resets calls to any other.
"""

import socket

from dnslib import QTYPE

from node.api.dns.instances import Instances, Target, address_name
from node.api.dns.message import Address
from raftstate.model.proxy.transparent import alias_address, instance_on_node, upstream_name


def service_alias(service: str, port: str, instances: Instances, upstreams: set[str]) -> Instances:
    """Return one target that routes to a service or its named port, and add its upstream's name to ``upstreams``."""
    return Instances([_aliased(next(instances.endpoints()), upstream_name(service, port=port), upstreams)])


def instance_aliases(service: str, instances: Instances, sidecars: Instances, upstreams: set[str]) -> Instances:
    """Return targets that route to each instance, and add their upstreams' names to ``upstreams``.

    Instances that have none of the usable ``sidecars`` are omitted, unless that would leave none.
    """
    served = {(target.node, target.instance) for target in sidecars.all}
    selected = [
        target._replace(instance=instance)
        for target in instances.all
        for instance in {target.instance, ""}  # a sidecar need not name its instance
        if (target.node, instance) in served
    ]
    return Instances(
        _aliased(target, upstream_name(service, instance_on_node(target.instance, target.node)), upstreams)
        for target in selected or instances.all
    )


def _aliased(target: Target, upstream: str, upstreams: set[str]) -> Target:
    upstreams.add(upstream)
    address = Address(QTYPE.A, socket.inet_aton(alias_address(upstream)))
    return target._replace(
        address=address, name=address_name(address, target.datacenter), absolute=False, by_family=()
    )
