"""The named ports of a service, with the fields of Consul's multi-port services."""

import re
from collections.abc import Iterable, Sequence

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from raftstate.model.wire import Wire

PORTS_MAX = 256
WEB_PORT = 80
"""It reaches the default port unless it is declared, so that a URL needs no number."""
ONLY_DEFAULT_PORT = "serves only its default port, because its proxy is not a current Lictor sidecar"
OTHER_PORTS = "*"
"""In the query ``kubernetes.ports``, this name stands for all ports that are not listed."""
_NUMBERED = re.compile(r"port_([1-9][0-9]{0,4})")
_NAME = re.compile(r"(?!\d+$)[a-z0-9][a-z0-9_-]{0,62}")


class ServicePort(Wire, frozen=True):
    """One port of a service instance."""

    name: str = ""
    port: int = 0
    default: bool = False
    """Whether it gets the calls that name no port."""
    virtual_port: int | UnsetType = UNSET
    """Another number at which transparent callers may dial it."""


Ports = tuple[ServicePort, ...] | UnsetType
"""Unset rather than empty in a row, so that a row without ports is encoded as older releases encode it."""


def ports_from_pairs(pairs: Iterable[tuple[str, int]]) -> tuple[ServicePort, ...]:
    """Return the ports with these names and numbers. The first is the default."""
    return tuple(ServicePort(name, number, not position) for position, (name, number) in enumerate(pairs))


def default_port(ports: Ports) -> int:
    """Return the number of the default port; 0 if there are no named ports."""
    return next((item.port for item in ports or () if item.default), 0)


def default_port_name(ports: Ports) -> str:
    """Return the name of the default port; empty if there are no named ports."""
    return next((item.name for item in ports or () if item.default), "")


def numbered_port(number: int) -> str:
    """Return the name of a pod's port that has none. Kubernetes' own names have no underscores."""
    return f"port_{number}"


def number_of_port(name: str) -> int:
    """Return the number in the result of `numbered_port`; 0 for any other name."""
    match = _NUMBERED.fullmatch(name)
    return int(match[1]) if match and int(match[1]) <= 65535 else 0


def port_name_problem(name: str) -> str:
    """Return why a port cannot have this name, or ``""``."""
    if _NAME.fullmatch(name):
        return ""
    return f"the port name {name[:80]!r} must have 1 to 63 lower-case letters, digits, - or _, and not be a number"


def port_names_problem(names: Sequence[str]) -> str:
    """Return why a list of port names is invalid, or ``""``."""
    if len(names) > PORTS_MAX:
        return f"there are {len(names)} ports, and the limit is {PORTS_MAX}"
    repeated = (f"the port name {name!r} is used twice" for name in names if names.count(name) > 1)
    return next(filter(None, map(port_name_problem, names)), "") or next(repeated, "")


def ports_problem(ports: Ports, single_port: int = 0) -> str:
    """Return why ports are invalid, or ``""``. ``single_port`` is the ``Port`` that was given with them, if any."""
    if not ports:
        return ""
    if problem := port_names_problem([item.name for item in ports]):
        return problem
    for item in ports:
        for number in (item.port, item.virtual_port or item.port):
            if not 1 <= number <= 65535:
                return f"port {item.name!r} must be from 1 to 65535, not {number}"
    for numbers in ([item.port for item in ports], [item.virtual_port for item in ports if item.virtual_port]):
        if repeated := next((number for number in numbers if numbers.count(number) > 1), 0):
            return f"port {repeated} has two names"
    if sum(item.default for item in ports) != 1:
        return "exactly one port must have Default = true"
    if single_port not in (0, default_port(ports)):
        return f"the default port is {default_port(ports)}, but the single port is set to {single_port}: remove that"
    return ""


def inherited_ports(app: Ports, local: Ports, local_port: int) -> Ports:
    """Return the ports that a sidecar serves: those registered for it (``local``), or else its ``app``'s.

    ``local_port`` is its ``LocalServicePort``, which replaces the default port's number unless the app declares it.
    Callers dial the app's numbers, so those become the virtual ports.
    """
    if any(item.port == local_port for item in app or ()):
        local_port = 0
    dialed = {item.name: item.virtual_port or item.port for item in app or ()}
    ports = local or [replace(item, port=local_port or item.port) if item.default else item for item in app or ()]
    virtual = (item.virtual_port or dialed.get(item.name, item.port) for item in ports)
    pairs = zip(ports, virtual, strict=True)
    return tuple(replace(item, virtual_port=UNSET if at == item.port else at) for item, at in pairs) or UNSET


def port_reference(service: str, port: str) -> str:
    """Return ``SERVICE/PORT``, or the service if ``port`` is empty. No service has such a name, so a proxy of an
    older release that receives it finds nothing, instead of the default port."""
    return f"{service}/{port}" if port else service


def split_port_reference(reference: str) -> tuple[str, str]:
    """Return the service and the port in the result of `port_reference`."""
    service, _, port = reference.partition("/")
    return (service, port) if service and port else (reference, "")
