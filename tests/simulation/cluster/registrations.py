"""Services without checks or sidecars. Only their agent's comparison with the catalog can bring them back."""

import itertools
import random
from collections.abc import Iterator
from contextlib import contextmanager

from tests.simulation.cluster.hosts import Host
from tests.simulation.cluster.verdict import require

ID = "plain"


class Registrations:
    def __init__(self) -> None:
        self._ports: dict[Host, int | None] = {}
        """What each agent has acknowledged last: None for a deregistration. A host is missing if that is unknown."""
        self._unfinished: dict[Host, object] = {}
        """Each host's last request, unless it has succeeded."""
        self._numbers = itertools.count(10_000)

    def register(self, host: Host) -> None:
        port = next(self._numbers)
        with self._changing(host, port):
            host.put("agent/service/register", {"Name": ID, "Port": port})

    def change(self, host: Host) -> None:
        """Register a host's service with a new port, or deregister it."""
        if self._ports.get(host) and random.random() < 0.3:
            with self._changing(host, None):
                host.put(f"agent/service/deregister/{ID}")
        else:
            self.register(host)

    def forget(self, host: Host) -> None:
        """Expect nothing of a host that has lost data."""
        self._ports.pop(host, None)
        self._unfinished[host] = None

    @contextmanager
    def _changing(self, host: Host, port: int | None) -> Iterator[None]:
        """Record a request's result, unless the agent may execute another request after it."""
        is_alone = host not in self._unfinished
        self._ports.pop(host, None)
        request = object()
        self._unfinished[host] = request
        yield
        if self._unfinished.get(host) is request:
            del self._unfinished[host]
            if is_alone:
                self._ports[host] = port

    def require_synced(self, host: Host) -> None:
        """Require that an agent has kept its service, and that the catalog has all services of that agent."""
        local, listed = _services(host)
        port = local.get(ID)
        expected = self._ports.get(host, port)
        require(port == expected, f"the agent on {host.name} has {ID} at port {port}, not {expected}")
        require(local.items() <= listed.items(), f"{host.name} has the services {local}, but the catalog {listed}")

    def require_pruned(self, host: Host) -> None:
        local, listed = _services(host)
        require(local == listed, f"{host.name} has the services {local}, but the catalog {listed}")


def _services(host: Host) -> tuple[dict[str, int], dict[str, int]]:
    """Return the ports of a host's services, according to its agent and to the catalog."""
    node = host.get(f"catalog/node/{host.name}")
    require(node, f"the catalog lacks {host.name}")
    listed = {id: row["Port"] for id, row in node["Services"].items() if id != "consul"}
    return {id: row["Port"] for id, row in host.get("agent/services").items()}, listed
