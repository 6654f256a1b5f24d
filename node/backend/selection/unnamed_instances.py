"""Finds the instances whose certificate names only their service, so that no rule for an instance matches them.

A native application requests its certificate by the service's name, and so does Consul's proxy.
"""

from collections.abc import Iterable, Sequence

import msgspec

from node.backend.interface import Reads
from raftstate.model.rows.catalog import (
    CRITICAL,
    SERF_HEALTH,
    STREAM_CHECK,
    CatalogService,
    InstanceHealth,
    is_agent_down,
    is_listening_check,
)

NATIVE = "is a native application"
OTHER_PROXY = "is behind a proxy that is not connected to Lictor, such as Consul's"


class Unnamed(msgspec.Struct, frozen=True):
    """An instance that is known to have such a certificate."""

    node: str
    service: str
    id: str
    cause: str
    is_only_certificate: bool
    """Whether it is also known to have none that names it."""

    @property
    def problem(self) -> str:
        """Why a rule for it does not work, and what does."""
        return (
            f"{self.service}:{self.id} {self.cause}, whose certificate names no instance, so a rule for the instance "
            f"does not stop its calls; name the whole service {self.service} instead"
        )


def unnamed_among(instances: Iterable[CatalogService], endpoints: Sequence[InstanceHealth]) -> list[Unnamed]:
    """Return those of these instances. ``endpoints``: the proxies and native instances of their services. Pure."""
    sidecars: dict[tuple[str, str], list[InstanceHealth]] = {}
    for row in endpoints:
        if (proxy := row.service.proxy) is not None:
            sidecars.setdefault((row.node.node, proxy.destination_service_id), []).append(row)
    found = []
    for instance in instances:
        own = sidecars.get((instance.node, instance.service_id), [])
        others = list(filter(_is_other_proxy, own))
        is_native = instance.service_connect.get("Native")
        if is_native or others:
            cause = NATIVE if is_native else OTHER_PROXY
            is_certain = len(others) == len(own) and not any(map(_is_agent_down, own))
            found.append(Unnamed(instance.node, instance.service_name, instance.service_id, cause, is_certain))
    return found


def _is_other_proxy(sidecar: InstanceHealth) -> bool:
    """Whether something listens at a sidecar's port, although no proxy has ever opened its stream."""
    checks = [check for check in sidecar.checks if check.service_id and is_listening_check(check)]
    return bool(checks) and all(check.name != STREAM_CHECK and check.status != CRITICAL for check in checks)


def _is_agent_down(sidecar: InstanceHealth) -> bool:
    return any(check.check_id == SERF_HEALTH and is_agent_down(check) for check in sidecar.checks)


async def instances_with_id(backend: Reads, id: str, service: str = "") -> tuple[list[CatalogService], list[Unnamed]]:
    """Return the instances with an ID, optionally of one service, and the unnamed ones. Raises NodeError."""
    result = await backend.query("catalog.services_by_id", {"id": id})
    instances = [row for row in result.decode(list[CatalogService]) if service in ("", row.service_name)]
    endpoints: list[InstanceHealth] = []
    for name in sorted({row.service_name for row in instances}):
        endpoints += (await backend.query("health.connect", {"service": name})).decode(list[InstanceHealth])
    return instances, unnamed_among(instances, endpoints)
