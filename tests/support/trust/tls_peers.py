"""TLS peers that act like Envoy or an attacker, using only the ssl module."""

import ssl
import tempfile
from pathlib import Path

from raftstate.model.rows.certificates import Leaf


def context(
    leaf: Leaf | None, root_pem: str, *, server: bool = False, alpn: tuple[str, ...] = (), verify: bool = True
) -> ssl.SSLContext:
    """Return a context that presents ``leaf``, if given, and trusts ``root_pem``."""
    made = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
    made.check_hostname = False
    made.verify_mode = ssl.CERT_REQUIRED if verify else ssl.CERT_NONE
    made.load_verify_locations(cadata=root_pem)
    if alpn:
        made.set_alpn_protocols(list(alpn))
    if leaf is not None:
        with tempfile.TemporaryDirectory() as directory:
            path = Path(directory) / "leaf.pem"
            path.write_text(leaf.cert_pem + leaf.private_key_pem)
            made.load_cert_chain(path)
    return made
