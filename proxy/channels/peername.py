"""The remote address of a channel's connection."""

from proxy.channels.socket_channel import SocketChannel
from proxy.mux.core import MuxStream
from proxy.net.channel import Channel


def peername_of(channel: Channel) -> tuple[str, int] | None:
    """Return the remote address and port of a channel's connection; None if unknown."""
    name: object = None
    if isinstance(channel, MuxStream):
        name = channel.peername()
    elif isinstance(channel, SocketChannel):
        name = channel.transport.get_extra_info("peername")
    return (str(name[0]), int(name[1])) if isinstance(name, tuple) and len(name) > 1 else None


def source_address(channel: Channel) -> str:
    """Return the remote address without the port; empty if unknown."""
    name = peername_of(channel)
    return name[0] if name is not None else ""
