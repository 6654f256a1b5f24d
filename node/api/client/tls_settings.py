"""The TLS settings of a connection to an agent. `node.api.client.tls` applies them."""

from typing import NamedTuple


class TlsSettings(NamedTuple):
    """How to verify the agent's certificate, and which client certificate to present."""

    ca_file: str = ""
    ca_path: str = ""
    cert_file: str = ""
    key_file: str = ""
    server_name: str = ""
    verify: bool = True
    flag_prefix: str = "-"
    """How the flags for these settings begin, for error messages."""
