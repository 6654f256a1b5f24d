"""Verifies what a host without a join token presents, and applies the server's `JoinPolicy` to it."""

import asyncio

import msgspec

from node.backend.acl.tokens import TokenResolver
from node.backend.protocol.wire import JoinRequest
from node.config.settings import CLIENT, SERVER
from node.errors import PkiError, Refused
from node.security.join_port.admission import JoinPolicy, Proof
from node.security.join_port.port import Certificates
from raftstate.acl import WRITE
from raftstate.model.reason_codes import NOT_ADMITTED, SECURED
from raftstate.model.rows.acl import ANONYMOUS_ID


class HostAdmission(msgspec.Struct, frozen=True):
    """A server's policy, and the means to verify proofs."""

    policy: JoinPolicy = msgspec.field(default_factory=JoinPolicy)
    certificates: Certificates | None = None
    tokens: TokenResolver | None = None

    async def sign(self, message: bytes) -> bytes:
        """Return a signature with this server's TLS certificate; empty if it has none. Raises PkiError."""
        return await asyncio.to_thread(self.certificates.sign, message) if self.certificates is not None else b""

    async def check(self, request: JoinRequest, role: str, certificate_hash: bytes) -> None:
        """Raise Refused unless the host may join in this role."""
        certificate = ""
        detail = ""
        if self.certificates is not None:
            try:
                message = request.signed_part(certificate_hash)
                certificate = await asyncio.to_thread(self.certificates.verify, request.signature, message)
            except PkiError as error:
                detail = f" ({error})"
        proof = Proof(certificate, role == CLIENT and await self._may_register(request))
        if refusal := self.policy.refusal(role, proof):
            raise Refused(f"{request.node} cannot join: {refusal}{detail}", reason=NOT_ADMITTED, http_status=403)

    @property
    def verifies_datacenters(self) -> bool:
        """Whether ``encrypt`` alone is not enough to federate."""
        return self.policy.verifies_servers

    async def check_datacenter(self, name: str, signature: bytes, message: bytes) -> None:
        """Raise Refused unless a server of that datacenter has signed the message.

        The reason is the one that a linked datacenter expects when it repeats its join.
        """
        detail = ""
        try:
            certificates = self.certificates
            if certificates and await asyncio.to_thread(certificates.verify, signature, message, name) == SERVER:
                return
        except PkiError as error:
            detail = f" ({error})"
        raise Refused(
            "the servers verify certificates, so `encrypt` alone does not federate: the other datacenter needs a TLS "
            f"certificate for server.DATACENTER.DOMAIN from their CA{detail}. Or, use a token from "
            "`lictor join-token create -role datacenter`",
            reason=SECURED,
            http_status=403,
        )

    async def _may_register(self, request: JoinRequest) -> bool:
        if self.tokens is None or not request.acl_token:
            return False
        try:
            principal = await self.tokens.resolve(request.acl_token)
        except Refused:
            return False
        return principal.accessor_id != ANONYMOUS_ID and principal.authorizer.allows("node", request.node, WRITE)
