"""The cluster interface used by the router and the connection pools: connections to instances, and their health.

Mux is the protocol that multiplexes connections as streams over one TLS session between two Lictor proxies.
"""

import logging
import random
from collections.abc import Collection, Iterator
from time import monotonic
from typing import Final

from proxy.channels.peer_channel import NonMuxChannel
from proxy.clusters.balancer import Balancer, Instance, Key
from proxy.clusters.breakdown import BreakdownCounters
from proxy.clusters.retry_budget import RetryBudget
from proxy.http.options import HttpOptions, OutboundOptions
from proxy.logs.limited_log import LimitedLog
from proxy.mux import frames
from proxy.mux.core import MuxStream, StreamOwner
from proxy.mux.session import MuxSession
from proxy.net.channel import Channel
from proxy.net.memory_budget import MemoryBudget
from proxy.net.mypyc_hints import mypyc_attr
from proxy.net.poller import Poller
from proxy.net.tasks import Tasks
from raftstate.model.proxy.traffic import DEPRIORITIZED, UNREACHABLE, UNRESPONSIVE, EjectedInstance
from raftstate.model.rows.ports import port_reference
from raftstate.model.values.clusters import peer_of, qualified_name, service_key

log = logging.getLogger("lictor.proxy.outbound")

INSTANCE_FAILURE_CODES: Final = frozenset({frames.APP_DOWN, frames.TIMED_OUT})
"""Stream rejection codes that count as failures of the instance."""
UNRESPONSIVE_REASON: Final = "does not respond to pings or new connections"
OPEN_ENDED_REPORT_S: Final = 30.0
"""The remaining time that is reported for an unresponsive or deprioritized instance, which has no fixed end."""


@mypyc_attr(allow_interpreted_subclasses=True)
class Cluster:
    """The instances behind one router. Subclasses populate the balancers and open the connections."""

    def __init__(self, name: str, tasks: Tasks, memory: MemoryBudget, poller: Poller | None = None) -> None:
        self.name = name
        self.tasks = tasks
        self.memory = memory
        self.poller = poller
        """Handles the events of the connections to instances."""
        self.options = OutboundOptions(HttpOptions(service=name))
        self.by_service = False
        """Whether limits apply to each service separately, as they do at a gateway's listener."""
        self.overrides: dict[str, OutboundOptions] = {}
        """At a gateway's listener: the services whose limits differ from ``options``."""
        self.balancer = Balancer(random.random)
        """The balancer for calls without a route."""
        self.balancers: dict[str, Balancer] = {}
        """All balancers, by the ID of their discovery chain target."""
        self.keys: Collection[Key] = frozenset()
        """The keys of all instances that calls may go to."""
        self.default_ports: dict[str, str] = {}
        """See `SidecarUpstream.default_ports`."""
        self.retries = RetryBudget()
        self.breakdown = BreakdownCounters()
        self._ejection_reasons: dict[Key, tuple[str, str]] = {}
        """The text and the cause of each instance's last ejection."""
        self._unresponsive: list[Instance] = []
        self._log = LimitedLog(log)

    # Connections

    def ready_session(self, instance: Instance) -> MuxSession | None:
        """Return a mux session to the instance that can open a stream now, or None if :meth:`connect` is needed."""
        return None

    async def connect(self, instance: Instance, *, http2: bool = False) -> MuxSession | NonMuxChannel:
        """Return a mux session with the instance, or a connection to a peer that has no mux.

        Raises :class:`~proxy.errors.ConnectFailed`.
        """
        raise NotImplementedError

    def open_stream(self, session: MuxSession, key: Key, dialed: str, peer: Channel, owner: StreamOwner) -> MuxStream:
        """Open a stream to an instance. For ``dialed``, see :attr:`proxy.http.client.Client.dialed`.

        It is left out if the discovery chain has routed the call to another service, or to a peer.
        """
        if dialed and (not key.gateway or peer_of(key.cluster) or key.service != self.options.http.service):
            dialed = ""
        if self.default_ports and not (key.gateway or key.port_name):
            dialed = self.default_ports.get(service_key(key.service, key.cluster), "")
        service = port_reference(key.service, key.port_name) if key.port_name else key.service
        return session.core.open(service, peer, owner, dialed)

    def silent_since(self, instance: Instance) -> float:
        """Return since when an unresponsive instance has not responded, in monotonic seconds."""
        return 0.0

    def authority(self, instance: Instance) -> bytes:
        """Return the ``Host`` that requests to the instance must have; empty to keep the client's."""
        return b""

    def scheme(self) -> bytes:
        """Return the scheme that requests must have; empty to keep the client's."""
        return b""

    # Outlier detection

    def report_unreachable(self, instance: Instance, reason: str) -> None:
        """Report that an instance could not be reached."""
        if instance.owner.failed(instance, monotonic()):
            self._ejected(instance, reason, UNREACHABLE)

    def report_no_response(self, instance: Instance, reason: str) -> None:
        """Report that an instance accepted a request and did not respond."""
        if instance.owner.timed_out(instance, monotonic()):
            self._ejected(instance, reason)

    def report_response(self, instance: Instance, status: int, now: float) -> None:
        """Report a response with this status, or with a gRPC status that corresponds to it."""
        if instance.owner.responded(instance, status, now):
            self._ejected(instance, f"responded with {status} too often in a row")

    def set_unresponsive(self, keys: Collection[Key]) -> None:
        """Avoid the instances with these keys, and no others, while another instance is usable."""
        balancers, now = list(self.balancers.values()), monotonic()
        added = [instance for balancer in balancers for instance in balancer.set_unresponsive(keys)]
        for instance in self._unresponsive:
            if instance.key not in keys:
                instance.silent_until = now
        self._unresponsive = [instance for instance in self._unresponsive if instance.key in keys] + added
        for instance in added:
            key = instance.key
            instance.silent_since, instance.silent_until = self.silent_since(instance), float("inf")
            self._ejection_reasons[key] = (UNRESPONSIVE_REASON, UNRESPONSIVE)
            if any(balancer.has_responsive_instance(now) for balancer in balancers):
                self._log_ejection(key, UNRESPONSIVE_REASON)
            else:
                text = f"upstream {self.name}: {key.instance} {UNRESPONSIVE_REASON}, and no other instance is usable"
                self._log.warning(f"unresponsive {key}", text)

    def _ejected(self, instance: Instance, reason: str, cause: str = "") -> None:
        if not instance.unresponsive:  # otherwise the failure is a result of what was already reported
            self._ejection_reasons[instance.key] = (reason, cause)
            self._log_ejection(instance.key, reason)

    def _log_ejection(self, key: Key, reason: str) -> None:
        self.count("lictor_ejections_total")
        self._log.warning(f"ejected {key}", f"upstream {self.name}: ejected {key.instance}: {reason}")

    def ejections(self, now: float, epoch_s: float) -> Iterator[EjectedInstance]:
        """Yield the ejected instances, unless their whole target is ejected. ``epoch_s`` is ``now`` in Unix time."""
        reasons = self._ejection_reasons = {
            key: reason for key, reason in self._ejection_reasons.items() if key in self.keys
        }
        if not reasons:
            return
        for balancer in self.balancers.values():
            ejected = [item for item in balancer.instances.values() if item.ejected_until > now or item.unresponsive]
            for item in ejected if len(ejected) < len(balancer.instances) else ():
                until = epoch_s + max(item.ejected_until - now, OPEN_ENDED_REPORT_S if item.unresponsive else 0.0)
                service = qualified_name(item.key.service, item.key.cluster)
                text, cause = reasons.get(item.key, ("", ""))
                yield EjectedInstance(service, item.key.instance, text, round(until, 1), cause, item.endpoint.node)

    def deprioritized(self, now: float, epoch_s: float) -> Iterator[EjectedInstance]:
        """Yield the instances that do worse than the others, but are not ejected. Times are as for `ejections`."""
        until = round(epoch_s + OPEN_ENDED_REPORT_S, 1)
        for balancer in self.balancers.values():
            for item, reason in balancer.worse_instances(now):
                service = qualified_name(item.key.service, item.key.cluster)
                yield EjectedInstance(service, item.key.instance, reason, until, DEPRIORITIZED, item.endpoint.node)

    def count(self, name: str, reason: str = "") -> None:
        """Increment one of the cluster's counters."""
