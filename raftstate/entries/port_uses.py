"""The port names that intentions and configuration entries use, and those of them that nothing declares. Pure."""

from collections.abc import Iterable, Iterator, Mapping, Set
from typing import Any, NamedTuple

from raftstate.model.rows.intention import WILDCARD, Intention
from raftstate.model.values.suggestions import nearest

PortNames = Mapping[str, Set[str]]
"""By service: the names that its instances declare. One without instances is absent; ``*`` has all names."""
Entries = Mapping[tuple[str, str], Mapping[str, Any] | None]


class PortUse(NamedTuple):
    """A place that names a service's port."""

    user: str
    """Such as ``http-route shop``."""
    service: str
    port: str
    is_call: bool = False
    """Whether it selects the destination of calls, which a resolver may redirect."""

    @property
    def problem(self) -> str:
        """Its description, if no instance declares the port."""
        owner = "service" if self.service == WILDCARD else f"instance of {self.service}"
        return f"{self.user} names the port {self.port}, which no {owner} declares"

    def warning(self, declared: Set[str]) -> str:
        """Return `problem`, with the nearest of the declared names, or else all of them."""
        if closest := nearest(self.port, declared):
            return f"{self.problem}; did you mean {closest}?"
        return f"{self.problem}; the named ports are: {', '.join(sorted(declared)) or 'none'}"


def port_uses(entries: Entries, intentions: Iterable[Intention]) -> Iterator[PortUse]:
    """Yield the uses in entries and intentions."""
    for row in intentions:
        service = row.destination_service or row.destination_name.partition(":")[0]
        yield from _of_intention(row.source_reference, service, row.ports or ())
    for (kind, name), entry in entries.items():
        if entry is None:
            continue
        if kind == "service-intentions":
            for source in entry.get("Sources") or ():
                yield from _of_intention(source["Name"], name, source.get("Ports") or ())
        elif kind == "service-defaults":
            yield from (PortUse(f"{kind} {name}", name, item["Name"]) for item in entry.get("Ports") or ())
        elif kind in ("http-route", "tcp-route", "ingress-gateway"):
            for part in entry.get("Rules") or entry.get("Listeners") or (entry,):
                backends = (item for item in part.get("Services") or () if item.get("Port"))
                yield from (PortUse(f"{kind} {name}", item["Name"], item["Port"], is_call=True) for item in backends)


def _of_intention(source: str, service: str, ports: Iterable[str]) -> Iterator[PortUse]:
    return (PortUse(f"the intention {source} => {service}", service, port) for port in ports)


def undeclared(uses: Iterable[PortUse], declared: PortNames, entries: Entries) -> Iterator[PortUse]:
    """Yield the uses whose service has instances, none of which declares the port."""
    for use in dict.fromkeys(uses):
        is_redirected = use.is_call and (entries.get(("service-resolver", use.service)) or {}).get("Redirect")
        if use.service in declared and use.port not in declared[use.service] and not is_redirected:
            yield use
