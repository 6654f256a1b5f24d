"""One Envoy with the configuration that Lictor generates, as the caller's sidecar and as the server's.

It serves each protocol on its own ports. What an agent would send as separate resources is inlined.
"""

import json
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import product
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from cli.commands.connect.envoy import find_binary
from node.api.envoy.callers import DEFAULT_CALLER, Caller, CallerChain
from node.api.envoy.resources import resources
from node.api.envoy.snapshot import Snapshot
from raftstate.model.proxy.sidecar import Endpoint, SidecarUpstream
from raftstate.model.rows.intention import Intention
from tests.support.envoy.static import static_bootstrap
from tests.support.envoy.xds import make_snapshot
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S
from tests.support.trust.certs import TestCA

PROTOCOLS = ("tcp", "http", "http2")


class Envoy:
    """Forwards ``outbound_ports`` to Lictor's mesh listener or to itself, and ``inbound_ports`` to the server."""

    def __init__(self, ca: TestCA) -> None:
        self._ca = ca
        self.lictor_port, self.server_port = free_ports(2)
        self.inbound_ports = {protocol: free_ports(1)[0] for protocol in PROTOCOLS}
        self.outbound_ports = {key: free_ports(1)[0] for key in product(("envoy-caller", "envoys"), PROTOCOLS)}
        self.pid = 0

    def is_busy(self) -> bool:
        """Whether one of its threads is running, or waits for a CPU or a disk."""
        threads = Path(f"/proc/{self.pid}/task").iterdir()
        return any((thread / "stat").read_text().rpartition(") ")[2][0] in "RD" for thread in threads)

    def config(self) -> dict[str, Any]:
        upstreams = []
        for (route, protocol), port in self.outbound_ports.items():
            callee_port = self.inbound_ports[protocol] if route == "envoys" else self.lictor_port
            site = Endpoint("node", "127.0.0.1", callee_port, "site", "site-1")
            upstreams.append(SidecarUpstream(f"{route}-{protocol}", "site", "127.0.0.1", port, protocol, (site,)))
        sidecars = {"web": resources(self._snapshot("web", "tcp", *upstreams), ())}
        for protocol in PROTOCOLS:
            chains = [CallerChain(Caller("web", "web-1"), 0), CallerChain(DEFAULT_CALLER, 0)]
            sidecars[protocol] = resources(self._snapshot("site", protocol), chains, marks_dead_app=True)
        return static_bootstrap(sidecars)

    def _snapshot(self, service: str, protocol: str, *upstreams: SidecarUpstream) -> Snapshot:
        own = replace(
            make_snapshot(protocol=protocol).self,
            service=service,
            service_id=f"{service}-1",
            trust_domain=self._ca.trust_domain,
            public_port=self.inbound_ports[protocol],
            local_port=self.server_port,
        )
        leaf = self._ca.leaf(service, own.service_id)
        allow = Intention("web", "site", action="allow")
        return make_snapshot(allow, self=own, leaf=leaf, roots=(self._ca.root_pem,), upstreams=upstreams)


@contextmanager
def running_envoy(ca: TestCA) -> Iterator[Envoy]:
    envoy = Envoy(ca)
    with tempfile.NamedTemporaryFile("w", suffix=".json") as file:
        json.dump(envoy.config(), file)
        file.flush()
        flags = ("--concurrency", "1", "--disable-hot-restart", "-l", "error", "-c", file.name)
        process = subprocess.Popen([find_binary(""), *flags])
        try:
            envoy.pid = process.pid
            deadline = time.monotonic() + PATIENCE_S
            while not _listens(envoy.inbound_ports[PROTOCOLS[-1]]) or envoy.is_busy():
                assert process.poll() is None, "Envoy has exited"
                assert time.monotonic() < deadline, "Envoy does not listen"
                time.sleep(0.05)
            yield envoy
        finally:
            process.kill()
            process.wait()


def _listens(port: int) -> bool:
    with socket.socket() as sock:
        return sock.connect_ex(("127.0.0.1", port)) == 0
