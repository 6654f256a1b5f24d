"""Verifies that an address which a peer advertises for a mesh gateway belongs to that peer.

Otherwise a peer could advertise a host in our network, and have our gateway relay its connections there. The proof
is a TLS handshake in which the host presents a certificate of that peer.
"""

import asyncio
import errno
import socket
import time

from proxy.config.configuration import Configuration
from proxy.errors import BadCertificate
from proxy.identity.contexts import explain_handshake_failure
from proxy.mesh_gateway.control import ControlConnection
from proxy.mesh_gateway.dialing import Dial
from proxy.net.poller import Poller
from proxy.net.tasks import Tasks
from proxy.net.tcp import Address
from raftstate.model.rows.mesh_gateway import IDENTIFY_ROUTE, GatewayCluster, RoutedName

VERIFIED_S = 3600.0
TIMEOUT_S = 5.0


class PeerAddresses:
    """Dials the gateways of peers, and remembers which IP addresses have been verified."""

    def __init__(self, config: Configuration, poller: Poller, tasks: Tasks) -> None:
        self._config, self._poller, self._tasks = config, poller, tasks
        self._verified_until: dict[tuple[str, Address], float] = {}
        self._pending: dict[tuple[str, Address], asyncio.Task[OSError | None]] = {}

    async def dial(self, peer: GatewayCluster, dial: Dial, address: Address) -> socket.socket:
        """Connect to an address of a peer. Raises OSError, also if it is somebody else's."""
        key = peer.label, address
        if self._verified_until.get(key, 0.0) < time.monotonic():
            if key not in self._pending:
                self._pending[key] = self._tasks.spawn(self._verify(peer, dial, address))
            if (error := await asyncio.shield(self._pending[key])) is not None:
                raise OSError(error.errno, error.strerror)
        return await dial(address)

    async def _verify(self, peer: GatewayCluster, dial: Dial, address: Address) -> OSError | None:
        connection, name = ControlConnection(), RoutedName(IDENTIFY_ROUTE, peer.label)
        try:
            async with asyncio.timeout(TIMEOUT_S):
                try:
                    sock = await dial(address)
                except OSError as error:
                    return error
                await connection.open(sock, name, self._poller, self._config)
            if connection.cluster != peer.cluster:
                raise BadCertificate("wrong-identity", "it belongs to another cluster")
        except (OSError, BadCertificate) as error:
            text = explain_handshake_failure(error)[1]
            return OSError(errno.EACCES, f"the address did not prove that it is the peer's gateway: {text}")
        finally:
            connection.close()
            del self._pending[peer.label, address]
        now = time.monotonic()
        self._verified_until = {key: until for key, until in self._verified_until.items() if until > now}
        self._verified_until[peer.label, address] = now + VERIFIED_S
        return None
