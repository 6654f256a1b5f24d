"""The ports of a service as a whole, which outlast its instances and their sidecars. Pure."""

from collections.abc import Collection, Iterable

from msgspec.structs import replace

from raftstate.model.rows.ports import (
    PORTS_MAX,
    WEB_PORT,
    ServicePort,
    default_port_name,
    port_name_problem,
    ports_problem,
)
from raftstate.model.wire import Wire

PortList = tuple[ServicePort, ...]
"""The ports of one instance."""
LISTS_MAX = 64
"""With dynamic ports, each instance has its own list. Agents learn the others from the running sidecars."""


class PortTable(Wire, frozen=True, omit_defaults=True):
    """What a service's instances declare, or declared last. It has no ``lists`` if none ever has."""

    lists: tuple[PortList, ...] = ()
    """The distinct lists, oldest first. Where they disagree, the oldest decides, so a rollout changes no meaning."""
    unnamed: tuple[int, ...] = ()
    """The numbers of the instances that have a single ``Port``, which counts as the service's default port."""
    retired: PortList = ()
    """The ports whose names are no longer declared, newest first. A default port leaves `WEB_PORT` to the next."""
    has_instances: bool = False
    """It is not stored; the query adds it."""

    @property
    def names(self) -> set[str]:
        """The names of all declared ports."""
        return {port.name for ports in self.lists for port in ports}

    @property
    def default(self) -> str:
        """The name of the service's default port; empty if it has no named ports."""
        return default_port_name(self.lists[0]) if self.lists else ""

    @property
    def common_default(self) -> str:
        """Like `default`, but empty unless all instances agree. An unnamed port at another one's number disagrees."""
        defaults = set(map(default_port_name, self.lists))
        others = {port.port for ports in self.lists for port in ports if not port.default}
        return self.default if len(defaults) == 1 and others.isdisjoint(self.unnamed) else ""

    def including(self, lists: Iterable[PortList]) -> PortTable:
        """Return the table with more lists."""
        return replace(self, lists=tuple(dict.fromkeys((*self.lists, *lists))))

    def updated(self, declared: Collection[PortList], unnamed: Iterable[int]) -> PortTable:
        """Return the table after a change of the instances. ``declared`` must have a deterministic order."""
        numbers = tuple(sorted(unnamed))[:PORTS_MAX]
        if not declared:
            return replace(self, unnamed=numbers)
        kept = tuple(ports for ports in self.lists if ports in declared)
        current = PortTable(kept).including(declared)
        names = current.names
        former = [port for ports in (*self.lists, self.retired) for port in ports]
        gone = (port for port in former if port.name not in names)
        retired = dict.fromkeys(
            port for port in gone if not (port.default and WEB_PORT in (port.port, port.virtual_port))
        )
        return PortTable(current.lists[:LISTS_MAX], numbers, tuple(retired)[:PORTS_MAX])

    def sanitized(self) -> PortTable:
        """Return a peer's table within the limits, and without what is invalid."""
        lists = tuple(ports for ports in self.lists[:LISTS_MAX] if ports and not ports_problem(ports))
        retired = tuple(port for port in self.retired[:PORTS_MAX] if not port_name_problem(port.name))
        return replace(self, lists=lists, unnamed=self.unnamed[:PORTS_MAX], retired=retired)
