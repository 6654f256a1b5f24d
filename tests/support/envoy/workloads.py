"""Applications and callers that keep calls open through an Envoy."""

import contextlib
import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import contextmanager

from tests.support.envoy.calls import Busy, answer
from tests.support.envoy.sidecars import TIMEOUT_S, Web, call, tls_of
from tests.support.nodes.processes import Mesh
from tests.support.promises import wait_until


def streaming(mesh: Mesh) -> set[str]:
    """Return the instances whose sidecars hold a stream to host A's agent."""
    checks = mesh.api().get("/v1/agent/checks").json().values()
    held = [one["ServiceID"] for one in checks if "is connected" in one["Output"] and one["Status"] == "passing"]
    return {one.removesuffix("-sidecar-proxy") for one in held}


class StreamingApp(Web):
    """Answers at once, and below ``/stream`` for as long as the caller listens."""

    wbufsize = 0  # what is written is sent

    def do_GET(self) -> None:
        if "/stream" not in self.path:
            super().do_GET()
            return
        self.send_response(200)
        self.send_header("transfer-encoding", "chunked")
        self.end_headers()
        with contextlib.suppress(OSError):
            while True:
                self.wfile.write(b"1\r\n.\r\n")
                time.sleep(0.02)


@contextmanager
def busy(*addresses: str) -> Iterator[list[Busy]]:
    """Hold a busy connection to each of these."""
    for address in addresses:
        wait_until(lambda at=address: call(at) != b"", TIMEOUT_S, explain=lambda address=address: address)
    found = [Busy(address) for address in addresses]
    try:
        yield found
    finally:
        for one in found:
            one.close()


class Stranger:
    """A caller that is no sidecar: it has a certificate of a service and says what it likes of its name."""

    def __init__(self, mesh: Mesh, service: str) -> None:
        self._tls = tls_of(mesh, service)

    def connect(self, port: int, name: str | None) -> ssl.SSLSocket:
        raw = socket.create_connection(("127.0.0.1", port), TIMEOUT_S)
        try:
            return self._tls.wrap_socket(raw, server_hostname=name)
        except OSError:
            raw.close()
            raise

    def call(self, port: int, name: str | None) -> bytes:
        """Return what a call is answered, without the app's greeting."""
        with self.connect(port, name) as stream:
            return answer(stream)
