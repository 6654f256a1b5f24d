"""The port numbers at which a transparent app dials services, for ``lictor status``. Pure: the time is passed in."""

from collections.abc import Iterable, Iterator, Mapping
from ipaddress import ip_address

from proxy.config.destinations import Destinations
from raftstate.model.proxy.observations import DIALED_PORTS_MAX, DialedPort
from raftstate.model.proxy.sidecar import SidecarUpstream
from raftstate.model.proxy.transparent import EGRESS_MAX, port_of_upstream
from raftstate.model.rows.ports import WEB_PORT

REFUSED_S, DELIVERED_S = 60.0, 300.0
"""How long after its last connection a number is reported."""


class DialedPorts:
    """Records the numbers that select no declared port, by upstream. Times are seconds since the epoch."""

    def __init__(self) -> None:
        self.new: set[tuple[str, int]] = set()
        """The upstreams and numbers since the last tick."""
        self._dialed_at: dict[tuple[str, int], float] = {}

    def tick(self, now: float) -> None:
        """Record the ``new`` numbers, and forget the oldest beyond the limit."""
        for key in self.new:
            self._dialed_at.pop(key, None)
            self._dialed_at[key] = now
        self.new.clear()
        while len(self._dialed_at) > DIALED_PORTS_MAX:
            del self._dialed_at[next(iter(self._dialed_at))]

    def report(self, now: float, upstreams: Iterable[SidecarUpstream]) -> Iterator[DialedPort]:
        """Yield the recent numbers that still select no declared port of a service with instances."""
        specs = {spec.name: spec for spec in upstreams} if self._dialed_at else {}
        for (name, number), at in self._dialed_at.items():
            spec = specs.get(name)
            if spec is None or number in (WEB_PORT, *spec.ports, *spec.target_ports) or port_of_upstream(name):
                continue
            if (spec.endpoints or any(spec.targets.values())) and now - at < (
                REFUSED_S if spec.ports else DELIVERED_S
            ):
                yield DialedPort(spec.destination, number, refused=bool(spec.ports))


class InstanceAddressPorts:
    """Finds the connections that leave the mesh for an undeclared number at a directly dialed instance's address.

    They are not blocked, because the caller cannot know whether the instance or another program listens there.
    """

    def __init__(self) -> None:
        self._outcomes: dict[tuple[str, int], tuple[float, bool, bool]] = {}
        """By host and port: when it was last dialed, and whether it accepted a connection then, and ever."""

    def record(self, host: str, port: int, is_connected: bool, now: float) -> None:
        """Record an attempt to connect to any destination outside the mesh."""
        _, _, was_connected = self._outcomes.pop((host, port), (now, False, False))
        self._outcomes[host, port] = now, is_connected, is_connected or was_connected
        if len(self._outcomes) > EGRESS_MAX:
            del self._outcomes[next(iter(self._outcomes))]

    def report(
        self, now: float, destinations: Destinations, names: Mapping[bytes, tuple[str, ...]], own_service: str
    ) -> Iterator[DialedPort]:
        """Yield the recent numbers that are still undeclared. ``names``: those that the app has resolved."""
        owners = destinations.declaring_services if self._outcomes else {}
        addresses = {host: packed for packed in owners for host in (str(ip_address(packed)), *names.get(packed, ()))}
        for (host, port), (at, is_connected, was_connected) in self._outcomes.items():
            if (packed := addresses.get(host)) is None or (packed, port) in destinations.by_endpoint:
                continue
            # A program that has stopped listening is an ordinary failure outside the mesh.
            if is_connected == was_connected and now - at < (DELIVERED_S if is_connected else REFUSED_S):
                for service in [own_service] if own_service in owners[packed] else owners[packed]:
                    yield DialedPort(service, port, not is_connected, str(ip_address(packed)), host)
