"""One Envoy that relays TCP with the mesh's certificates, as the caller's sidecar and as the server's.

It does not parse HTTP, because the comparison would then report Envoy's differences from a direct connection.
"""

from __future__ import annotations

import json
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from cli.commands.connect.envoy import find_binary
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S
from tests.support.trust.certs import TestCA

_TYPES = "type.googleapis.com/envoy.extensions."


class Envoy:
    """Forwards ``outbound_port`` to Lictor's mesh listener, and ``inbound_port`` to the server."""

    def __init__(self, ca: TestCA) -> None:
        self._ca = ca
        self.outbound_port, self.lictor_port, self.inbound_port, self.server_port = free_ports(4)
        self.pid = 0

    def is_busy(self) -> bool:
        """Whether one of its threads is running, or waits for a CPU or a disk."""
        threads = Path(f"/proc/{self.pid}/task").iterdir()
        return any((thread / "stat").read_text().rpartition(") ")[2][0] in "RD" for thread in threads)

    def config(self) -> dict[str, Any]:
        listeners = [
            _listener(self.outbound_port, "lictor", {}),
            _listener(self.inbound_port, "server", self._tls("Downstream", "site")),
        ]
        clusters = [
            _cluster("lictor", self.lictor_port) | self._tls("Upstream", "web"),
            _cluster("server", self.server_port),
        ]
        return {"static_resources": {"listeners": listeners, "clusters": clusters}}

    def _tls(self, side: str, service: str) -> dict[str, Any]:
        leaf = self._ca.leaf(service, f"{service}-1")
        pair = {
            "certificate_chain": {"inline_string": leaf.cert_pem},
            "private_key": {"inline_string": leaf.private_key_pem},
        }
        context = {"tls_certificates": [pair], "tls_params": {"tls_maximum_protocol_version": "TLSv1_3"}}
        config = {"@type": f"{_TYPES}transport_sockets.tls.v3.{side}TlsContext", "common_tls_context": context}
        return {"transport_socket": {"name": "tls", "typed_config": config}}


def _address(port: int) -> dict[str, Any]:
    return {"address": {"socket_address": {"address": "127.0.0.1", "port_value": port}}}


def _listener(port: int, cluster: str, tls: dict[str, Any]) -> dict[str, Any]:
    relay = {"@type": f"{_TYPES}filters.network.tcp_proxy.v3.TcpProxy", "stat_prefix": cluster, "cluster": cluster}
    return _address(port) | {"filter_chains": [{"filters": [{"name": "relay", "typed_config": relay}], **tls}]}


def _cluster(name: str, port: int) -> dict[str, Any]:
    endpoints = [{"lb_endpoints": [{"endpoint": _address(port)}]}]
    return {"name": name, "connect_timeout": "60s", "load_assignment": {"cluster_name": name, "endpoints": endpoints}}


@contextmanager
def running_envoy(ca: TestCA) -> Iterator[Envoy]:
    envoy = Envoy(ca)
    flags = [
        "--concurrency",
        "1",
        "--disable-hot-restart",
        "-l",
        "error",
        "--config-yaml",
        json.dumps(envoy.config()),
    ]
    with subprocess.Popen([find_binary(""), *flags]) as process:
        try:
            envoy.pid = process.pid
            deadline = time.monotonic() + PATIENCE_S
            while not _listens(envoy.inbound_port) or envoy.is_busy():
                assert process.poll() is None, "Envoy has exited"
                assert time.monotonic() < deadline, "Envoy does not listen"
                time.sleep(0.05)
            yield envoy
        finally:
            process.kill()


def _listens(port: int) -> bool:
    with socket.socket() as sock:
        return sock.connect_ex(("127.0.0.1", port)) == 0
