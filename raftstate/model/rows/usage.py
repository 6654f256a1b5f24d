"""The counts of ``lictor operator usage``."""

from raftstate.model.rows.catalog import ServiceInstance
from raftstate.model.wire import Wire

NATIVE = "connect-native"


class CatalogUsage(Wire, frozen=True):
    """The result of the query ``catalog.usage``."""

    nodes: int
    services: int
    instances: dict[str, int]
    """By `usage_kind`."""


def usage_kind(row: ServiceInstance) -> str:
    """Return an instance's kind; `NATIVE` for a native application, and an empty string for any other."""
    return row.kind or (NATIVE if row.connect_native else "")
