"""What the holder of a leaked root's key can do to a test's own sidecars."""

import socket
import ssl
from contextlib import suppress
from pathlib import Path

from node.host.x509 import key_pem, new_serial
from node.security.ca.policy import LeafPlan
from node.security.ca.signing import Signer, new_key, sign_leaf
from raftstate.clock import utc_now
from raftstate.model.values.identity import SpiffeId
from tests.support.promises import PATIENCE_S


class Forger:
    """Calls sidecars with a certificate that it has signed itself. Their apps must reply to a line."""

    def __init__(self, signer: Signer, trust_domain: str, service: str, directory: Path) -> None:
        key = new_key()
        plan = LeafPlan(key.public_key(), SpiffeId(trust_domain=trust_domain, service=service, datacenter="dc1"), "")
        file = directory / "forged.pem"
        file.write_text(
            sign_leaf(plan, signer, now=utc_now(), ttl_s=3600, serial=new_serial("")) + key_pem(key).decode()
        )
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._tls.check_hostname = False
        self._tls.verify_mode = ssl.CERT_NONE
        self._tls.load_cert_chain(file)

    def connect(self, port: int, session: ssl.SSLSession | None = None) -> ssl.SSLSocket:
        with socket.create_connection(("127.0.0.1", port), PATIENCE_S) as plain:
            return self._tls.wrap_socket(plain, session=session)

    def can_call(self, port: int, session: ssl.SSLSession | None = None) -> bool:
        """Whether a new connection is served. The sidecar must be listening."""
        with suppress(ssl.SSLError, ConnectionResetError), self.connect(port, session) as connection:
            return is_served(connection)
        return False


def is_served(connection: ssl.SSLSocket) -> bool:
    """Whether the app replies on a connection."""
    with suppress(ssl.SSLError, ConnectionError):
        connection.sendall(b"\n")
        return bool(connection.recv(256))
    return False
