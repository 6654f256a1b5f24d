"""A server records each certificate that a client agent uses, once, and cuts off the banned ones."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from node.backend.protocol.wire import CertificateRequest, encode
from node.backend.rpc.methods import Call
from node.errors import NoLeader, Refused
from node.security.tls.contexts import Peer
from node.server.hosts import expired_certificates, expulsion
from node.server.hosts.expired_certificates import RETRY_S, ExpiredCertificates
from tests.support.api.local_backend import LocalBackend
from tests.support.timing.virtual_time import in_virtual_time


@in_virtual_time
async def test_a_clients_certificate_is_recorded_once_even_after_a_failed_write() -> None:
    state = LocalBackend()
    apply = AsyncMock(side_effect=NoLeader("no leader"))
    certificates = ExpiredCertificates(SimpleNamespace(replica=state, apply=apply), Mock(), Mock())
    job = asyncio.create_task(certificates.record_uses())

    async def written() -> list[str]:
        apply.reset_mock()
        for name, role in (("a", "client"), ("b", "client"), ("c", "server")):
            certificates.note_use(Peer(name, role, "dc1", name * 16, 4_000_000_000))
        await asyncio.wait([job], timeout=1.25 * RETRY_S)
        assert not job.done()
        return [item.args[0].id[0] for item in apply.await_args_list]

    assert await written() == ["a", "a"]
    apply.side_effect = state.apply
    assert await written() == ["a", "b"]
    assert await written() == []
    job.cancel()


async def test_no_certificate_is_issued_if_the_write_of_its_renewal_reveals_a_leak(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(expired_certificates, "renewal_problem", lambda store, command: "")
    signer = Mock(**{"issue.return_value": "certificate"})
    backend = Mock(apply=AsyncMock(return_value=Mock()))
    certificates = ExpiredCertificates(backend, signer, MagicMock())
    call = Call(Peer("a", "client", "dc1", "a" * 16, 1), encode(CertificateRequest("request")), 0)
    assert await certificates._renew("issuer", call) == encode("certificate")

    def catch_up(command: object) -> Mock:
        signer.ca().vouches_for.return_value = False
        return Mock()

    backend.apply.side_effect = catch_up
    with pytest.raises(Refused, match="its CA has leaked"):
        await certificates._renew("issuer", call)
    signer.issue.assert_called_once()


@in_virtual_time
async def test_banned_connections_are_closed_after_each_change_and_each_failed_wait(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(expulsion.hosts, "is_banned", lambda store, id, node, is_server: not is_server)
    client, server = (Mock(peer=Peer("node", role, "dc1")) for role in ("client", "server"))
    query = AsyncMock(side_effect=[Mock(index=0), NoLeader("no leader"), Mock(index=7), EOFError])
    began_at = asyncio.get_running_loop().time()
    with pytest.raises(EOFError):
        await expulsion.Expulsion(Mock(query=query), Mock(), lambda: [client, server], Mock()).close_banned()
    assert (client.abort.call_count, server.abort.call_count) == (3, 0)
    assert [item.kwargs["min_index"] for item in query.await_args_list] == [0, 1, 1, 7]
    assert asyncio.get_running_loop().time() - began_at == pytest.approx(expulsion.RETRY_S)
