"""The external server of the egress tests leaves no connection to the garbage collector."""

import asyncio
import socket
import ssl
from pathlib import Path

from tests.support.gateways.egress import server_tls, serving_tls, trusting


async def test_connections_are_closed_on_exit_even_during_a_handshake(tmp_path: Path) -> None:
    certificate, tls = trusting(tmp_path, "127.0.0.1")
    with socket.socket() as silent:
        async with serving_tls(server_tls(tmp_path, certificate)) as port:
            silent.connect(("127.0.0.1", port))
            context = ssl.create_default_context(cafile=tls.ca_file)
            reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
            writer.write(b"hi")
            assert await reader.readexactly(2) == b"hi"
        assert silent.recv(1, socket.MSG_DONTWAIT) == b""
        assert await reader.read() == b""
        writer.close()
        await writer.wait_closed()
