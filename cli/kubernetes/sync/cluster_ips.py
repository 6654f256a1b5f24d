"""Plans which ClusterIPs are manual virtual addresses, so that Kubernetes names lead through the mesh. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple


class AddressPlan(NamedTuple):
    """The writes that are due."""

    lists: dict[str, frozenset[str]]
    """The new manual addresses of each service whose list changes."""
    owned: frozenset[str]
    """The addresses that this cluster has assigned, once those are written."""
    problems: list[str]


def plan_addresses(
    wanted: Iterable[tuple[str, Iterable[str]]], actual: Mapping[str, frozenset[str]], owned: frozenset[str]
) -> AddressPlan:
    """Compare the ClusterIPs that services should have with the manual addresses of all mesh services.

    An address that is neither ``owned`` nor wanted where it is belongs to an operator or another cluster, and stays.
    """
    foreign = {address: service for service, addresses in actual.items() for address in addresses - owned}
    own: dict[str, set[str]] = {}
    problems = []
    for service, addresses in wanted:
        for address in addresses:
            if foreign.get(address, service) != service:
                problems.append(f"the ClusterIP {address} of {service} is already an address of {foreign[address]}")
            elif service in actual:  # a service appears with its first sidecar
                own.setdefault(service, set()).add(address)
    lists = {service: (addresses - owned).union(own.get(service, ())) for service, addresses in actual.items()}
    changed = {service: addresses for service, addresses in lists.items() if addresses != actual[service]}
    return AddressPlan(changed, frozenset().union(*own.values()), problems)
