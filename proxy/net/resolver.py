"""Name resolution with TTLs, which the system's resolver does not report."""

import asyncio
import socket
from concurrent.futures import Future
from contextlib import suppress

lazy import pycares  # it costs 4 MiB, and only terminating gateways need it

from proxy.net.tcp import Address
from raftstate.lookups import TooManyLookups, resolve

TRIES = 2


class NameNotFound(OSError):
    """The name does not exist (NXDOMAIN) or has no address. Unlike a timeout, this is a definitive result."""


async def resolve_with_ttl(host: str, port: int) -> tuple[list[Address], float]:
    """Return the addresses of a hostname and their TTL in seconds; 0 if they have none, as in ``/etc/hosts``.

    Raises :class:`NameNotFound`, or another OSError if the name is invalid or DNS does not respond.
    """
    response: Future[pycares.AddrInfoResult] = Future()

    def on_result(result: pycares.AddrInfoResult, error: int | None) -> None:
        if response.set_running_or_notify_cancel():
            if error is None:
                response.set_result(result)
            else:
                response.set_exception(pycares.AresError(error))

    try:
        # A new channel for each query, because a channel caches answers and the list of name servers.
        channel = pycares.Channel(tries=TRIES)
        try:
            channel.getaddrinfo(host, port, type=socket.SOCK_STREAM, callback=on_result)
            address_info = await asyncio.wrap_future(response)
        finally:
            channel.close()
    except (pycares.AresError, ValueError) as error:
        # The system may have other sources than DNS and /etc/hosts, and has better error messages.
        try:
            return await resolve(host, port), 0.0
        except TooManyLookups:
            raise
        except socket.gaierror as failure:
            if error.args and error.args[0] in (pycares.errno.ARES_ENOTFOUND, pycares.errno.ARES_ENODATA):
                raise NameNotFound(failure.errno, f"DNS has no address for {host}") from None
            raise
    ttl_s = min([node.ttl for node in address_info.nodes] + [cname.ttl for cname in address_info.cnames])
    if not ttl_s:
        # Probably from /etc/hosts, where c-ares merges all lines that share an alias or address (its issue 1049).
        with suppress(socket.gaierror):
            return await resolve(host, port), 0.0
    return [(node.family, (node.addr[0].decode(), *node.addr[1:])) for node in address_info.nodes], ttl_s
