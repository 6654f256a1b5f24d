"""What a server accepts as the proof of a host or datacenter that has no join token."""

from dataclasses import replace

import pytest

from node.backend.acl.tokens import TokenResolver
from node.backend.protocol.wire import JoinRequest
from node.errors import PkiError, Refused
from node.security.join_port.admission import JoinPolicy
from node.server.hosts.host_admission import HostAdmission
from raftstate.model.reason_codes import NOT_ADMITTED, SECURED
from tests.support.api.acl import token_with
from tests.support.api.local_backend import LocalBackend

ENCRYPT = JoinPolicy(b"k" * 32)
VERIFYING = replace(ENCRYPT, verifies_incoming=True, verifies_clients=True)
REQUEST = JoinRequest(b"", "host", "csr")
HASH = b"the server's certificate"


class Certificates:
    """A signature is the signer's role and datacenter, followed by the message."""

    def __init__(self, signer: bytes = b"server dc1") -> None:
        self._signer = signer

    def sign(self, message: bytes) -> bytes:
        return self._signer + b" " + message

    def verify(self, signature: bytes, message: bytes, datacenter: str = "") -> str:
        if not signature:
            return ""
        role, its_datacenter, signed = signature.split(b" ", 2)
        if signed != message:
            raise PkiError("the signature is invalid")
        return role.decode() if its_datacenter.decode() == (datacenter or "dc1") else "client"


def signed(signer: bytes, certificate_hash: bytes = HASH) -> JoinRequest:
    return JoinRequest(b"", "host", "csr", signature=Certificates(signer).sign(REQUEST.signed_part(certificate_hash)))


async def refusal(admission: HostAdmission, request: JoinRequest, role: str) -> str:
    try:
        await admission.check(request, role, HASH)
    except Refused as error:
        assert (error.reason, error.http_status) == (NOT_ADMITTED, 403)  # noqa: PT017
        return str(error)
    return ""


async def test_a_server_signs_only_with_a_certificate() -> None:
    assert await HostAdmission(VERIFYING, Certificates()).sign(b"hello") == b"server dc1 hello"
    assert await HostAdmission(ENCRYPT).sign(b"hello") == b""


async def test_a_certificate_admits_its_role_on_the_connection_that_it_has_signed() -> None:
    admission = HostAdmission(VERIFYING, Certificates())
    assert not await refusal(admission, signed(b"client dc1"), "client")
    assert not await refusal(admission, signed(b"server dc1"), "server")
    assert await refusal(admission, REQUEST, "client")
    assert await refusal(admission, signed(b"client dc1"), "server")
    assert "(the signature is invalid)" in await refusal(admission, signed(b"client dc1", b"another"), "client")
    assert await refusal(HostAdmission(VERIFYING), signed(b"client dc1"), "client")


async def test_an_acl_token_admits_only_a_client_whose_node_it_may_write() -> None:
    backend = LocalBackend()
    policy = replace(VERIFYING, auto_encrypt=True)

    async def admits(secret: str, role: str = "client", *, default_allow: bool = False) -> bool:
        admission = HostAdmission(policy, tokens=TokenResolver(backend, default_allow=default_allow))
        return not await refusal(admission, JoinRequest(b"", "host", "csr", acl_token=secret), role)

    writer = await token_with(backend, 'node "host" { policy = "write" }')
    assert await admits(writer)
    assert not await admits(writer, "server")
    assert not await admits(await token_with(backend, 'node "host" { policy = "read" }'))
    assert not await admits(await token_with(backend, 'node "other" { policy = "write" }'))
    assert [await admits(secret, default_allow=True) for secret in ("", "anonymous", "unknown")] == [False] * 3
    assert await refusal(HostAdmission(policy), JoinRequest(b"", "host", "csr", acl_token=writer), "client")


async def test_only_a_server_of_that_datacenter_federates_it() -> None:
    admission = HostAdmission(VERIFYING, Certificates())
    assert (admission.verifies_datacenters, HostAdmission(ENCRYPT).verifies_datacenters) == (True, False)
    await admission.check_datacenter("dc2", b"server dc2 hello", b"hello")
    invalid = (b"", b"client dc2 hello", b"server dc1 hello", b"server dc2 other")
    for server, signature in (*((admission, item) for item in invalid), (HostAdmission(), b"server dc2 hello")):
        with pytest.raises(Refused, match="`encrypt` alone does not federate") as raised:
            await server.check_datacenter("dc2", signature, b"hello")
        assert (raised.value.reason, raised.value.http_status) == (SECURED, 403)
