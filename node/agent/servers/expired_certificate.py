"""How a client agent renews a certificate that has expired, with which it gets no ordinary connection."""

import random
import ssl
from contextlib import closing

from node.agent.servers.known_servers import KnownServers
from node.backend.protocol.wire import CERTIFICATE
from node.backend.rpc.client import dial
from node.errors import NodeError, Refused, Unreachable
from node.security.tls.contexts import ALPN_RENEWAL, offer_protocols
from raftstate.transport.link import server_address

TIMEOUT_S = 5.0


async def request_renewal(known: KnownServers, context: ssl.SSLContext, datacenter: str, request: bytes) -> bytes:
    """Ask the servers in turn, and return the first certificate. Raises NodeError, preferably a refusal."""
    offer_protocols(context, (ALPN_RENEWAL,), known.cluster_id)
    addresses = [server_address(address) for _, address in known.candidates()]
    random.shuffle(addresses)
    failure: NodeError = Unreachable("no server is known")
    for address in addresses:
        try:
            connection = await dial(address, context, datacenter, timeout_s=TIMEOUT_S, protocol=ALPN_RENEWAL)
            with closing(connection):
                return await connection.call(CERTIFICATE, request, TIMEOUT_S)
        except NodeError as error:
            if not isinstance(failure, Refused):
                failure = error
    raise failure
