"""Works around a leak in asyncio, whose ResourceWarning would fail whichever test runs at the next collection.

asyncio creates a connection's transport one iteration of the loop after it has accepted it. If the server closes in
between, that fails, and nothing closes the socket. Any test that stops a server under traffic can hit this.
"""

from asyncio.selector_events import BaseSelectorEventLoop

_create_transport = BaseSelectorEventLoop._accept_connection2


async def _create_transport_or_close(loop, protocol_factory, connection, extra, tls, server, *more, **options):
    if server is not None and not server.is_serving():
        connection.close()
    else:
        await _create_transport(loop, protocol_factory, connection, extra, tls, server, *more, **options)


def close_late_accepts() -> None:
    """Make all loops of this process close such connections."""
    BaseSelectorEventLoop._accept_connection2 = _create_transport_or_close
