"""Counts the UDP datagrams that an app in a private namespace sends to where nothing receives them."""

import logging
import time
from ipaddress import ip_address

from proxy.net.packets import DroppedDatagram
from proxy.telemetry.failing_targets import FailingTargets
from proxy.telemetry.metrics import Metrics
from raftstate.model.proxy.observations import UDP_DROPPED
from raftstate.model.values.address import host_port

log = logging.getLogger("lictor.proxy.outbound")

DESTINATIONS_MAX = 64
"""Further destinations share an empty label."""
FIRST_EPHEMERAL_PORT = 32768


class DroppedDatagrams:
    """The metric, the log lines and the streaks for ``lictor status``."""

    def __init__(self, metrics: Metrics) -> None:
        self.failing = FailingTargets()
        self._metrics = metrics
        self._destinations: set[str] = set()

    def add(self, datagram: DroppedDatagram, app_ports: tuple[int, ...]) -> None:
        """Count a datagram, unless it is a health check of the app, or a response whose client has gone."""
        address, port = ip_address(datagram.address), datagram.port
        is_response = datagram.source_port < FIRST_EPHEMERAL_PORT <= port
        if address.is_loopback and (is_response or port in app_ports):
            return
        target = host_port(str(address), port)
        can_pass = datagram.address in (bytes((127, 0, 0, 1)), (1).to_bytes(16))
        flag = f"-pass {port}/udp" if can_pass else ""
        self.failing.failed(target, target, UDP_DROPPED, time.time(), flag)
        if len(self._destinations) < DESTINATIONS_MAX and target not in self._destinations:
            self._destinations.add(target)
            hint = f"to reach that port of the host, use {flag}" if flag else "UDP cannot leave the app's namespace"
            log.warning("dropped a UDP datagram to %s: %s", target, hint)
        self._metrics.count("lictor_udp_dropped_total", destination=target if target in self._destinations else "")
