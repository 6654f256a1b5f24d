"""Signs certificates for the HTTPS API with the node CA."""

import logging
from collections.abc import Callable, Collection, Iterable, Sequence

from node.backend.protocol.operator_rpcs import HttpsCertificate, SignAgentHttps, SignHttps
from node.backend.rpc.server import ServerConnection
from node.config.reader import is_reserved
from node.config.settings import ClusterConfig
from node.errors import BadRequest, PkiError
from node.security.tls.https_names import LOOPBACK_NAMES, client_names, server_names, unproven_addresses
from node.server.hosts.node_certificates import NodeCertificates
from raftstate.clock import utc_now
from raftstate.raft.membership import Member
from raftstate.transport.link import server_address

log = logging.getLogger("lictor.certificates")


class HttpsCertificates:
    """Handles `SignHttps` and `SignAgentHttps`."""

    def __init__(
        self,
        config: ClusterConfig,
        certificates: NodeCertificates,
        members: Callable[[], Collection[Member]],
        connections: Callable[[], Iterable[ServerConnection]],
    ) -> None:
        self._connections = connections
        self._config = config
        self._certificates = certificates
        self._members = members

    async def sign(self, request: SignHttps) -> HttpsCertificate:
        """Sign a certificate for the names that an operator or a server chose. Raises BadRequest, Refused."""
        if reserved := next(filter(is_reserved, request.names), None):
            raise BadRequest(f"{reserved[:80]!r} is reserved for node certificates: choose another name")
        return await self._sign(request.csr_pem, request.names)

    async def sign_for_agent(self, request: SignAgentHttps) -> HttpsCertificate:
        """Sign a client agent's own certificate, which must not pass for another's. Raises BadRequest, Refused."""
        taken = {
            name
            for member in self._members()
            for name in server_names(self._config, member.id, [server_address(member.address)[0]])
        }
        sources = [item.peer_address[0] for item in self._connections() if item.peer.node == request.node]
        taken |= unproven_addresses(request.addresses, sources)
        if omitted := taken.intersection(request.addresses).difference(LOOPBACK_NAMES):
            log.warning(
                "node CA: the HTTPS certificate of %s omits %s, which may belong to another host. To include those, "
                "create one with `lictor tls cert create -https`, and set https_cert_file",
                request.node,
                sorted(omitted),
            )
        names = client_names(self._config, request.node, request.addresses, taken)
        return await self._sign(request.csr_pem, names)

    async def _sign(self, csr_pem: str, names: Sequence[str]) -> HttpsCertificate:
        ca = await self._certificates.required_ca()
        all_names = (*names, *LOOPBACK_NAMES)
        try:
            certificate = ca.issue_https(csr_pem, all_names, utc_now())
        except PkiError as error:
            raise BadRequest(str(error)) from None
        log.info("node CA: issued an HTTPS certificate for %r", all_names)
        return {"Certificate": certificate, "CA": ca.bundle}
