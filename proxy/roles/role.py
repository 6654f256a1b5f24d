"""The interface between a running proxy and its roles: sidecar, ingress gateway and terminating gateway."""

from abc import ABC, abstractmethod
from collections.abc import Iterable

from proxy.admission.calls import InboundCalls
from proxy.roles.report import ProxyReport
from raftstate.model.proxy.request_tests import MirrorCounts


class Role(ABC):
    """Wires listeners, filters and clusters for one kind of traffic.

    Every process has all roles. A role that the configuration does not use stays empty.
    """

    @abstractmethod
    def apply(self, changed: set[str]) -> None:
        """Act on the configuration sections that changed. Ports and upstreams are already up to date."""

    @abstractmethod
    def tick(self, now: float, *, sweep: bool) -> None:
        """Run timers, once a second. ``sweep`` is set every 30 seconds, for cleanup and retries."""

    @abstractmethod
    def report(self) -> ProxyReport:
        """Return the role's part of the proxy's report."""

    @abstractmethod
    def mirrored(self) -> tuple[MirrorCounts, ...]:
        """Return the outcomes of the requests that the role has mirrored, by target service."""

    def inbound_handlers(self) -> Iterable[InboundCalls]:
        """Return the inbound handler of each service to which the role forwards calls from the mesh."""
        return ()

    def drain(self) -> None:  # noqa: B027 - optional
        """Stop accepting work that does not arrive through :meth:`inbound_handlers` or an upstream."""

    async def close(self) -> None:  # noqa: B027 - optional
        """Close what the role itself has opened. Idempotent."""
