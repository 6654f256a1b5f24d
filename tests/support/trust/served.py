"""Reads the certificate that a node serves."""

import asyncio
import ssl
from pathlib import Path

from node.config.settings import NodeConfig


async def served_certificate(node: NodeConfig, ca: Path, name: str) -> bytes:
    """Return the certificate that a node serves; empty unless it is valid for the name."""
    context = ssl.create_default_context(cafile=ca)
    try:
        _, writer = await asyncio.open_connection("127.0.0.1", node.https_port, ssl=context, server_hostname=name)
    except OSError:
        return b""
    certificate: bytes = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
    writer.transport.abort()
    return certificate
