"""ACME orders on the leader. The current certificate is served until its replacement is ready."""

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, patch

import dns.message
import dns.tsig
import pytest
from msgspec.structs import replace

from node.backend.protocol.operator_rpcs import RenewAcmeCertificate
from node.errors import Refused
from node.security.ca.key_ring import KeyRing
from node.server.backend.gateway_keys import key_problem
from node.server.backend.token_secrets import TokenSecrets
from node.server.keys.acme import directory, orders, schedule, self_check
from node.server.keys.acme.orders import CertificateOrders
from node.server.keys.acme.schedule import parse_timestamp, validation_error
from raftstate.errors import RaftError
from raftstate.model.rows.acme import AcmeCertificate, certificate_key_name
from raftstate.state.acme_certificates import AcmeAccounts, AcmeCertificates
from raftstate.state.commands import DeleteConfigEntry, SetAcmeCertificate, SetConfigEntry
from tests.support.promises import eventually
from tests.support.state.log import Log
from tests.support.trust.key_pairs import Pair
from tests.support.trust.pebble import LocalPebble, local_pebble

pytestmark = pytest.mark.external

SECRETS = TokenSecrets(KeyRing(bytes(32)))
GATEWAY = {"Listeners": [
    {"Name": "web", "Port": 443, "Protocol": "http", "TLS": {"Certificates": [
        {"Kind": "acme-certificate", "Name": "shop"}
    ]}},
    {"Name": "plain", "Port": 80, "Protocol": "http"},
]}  # fmt: skip


@pytest.fixture(scope="module")
def pebble(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalPebble]:
    with local_pebble(tmp_path_factory.mktemp("pebble"), domainBlocklist=["blocked.example"]) as made:
        yield made


class Leader:
    """A leader's orders, with the state that they are kept in."""

    def __init__(self, pebble: LocalPebble) -> None:
        self.log, self._pebble = Log(), pebble
        self.unwritten: list[str] = []
        """Certificates whose first write failed."""
        self.writes_fail = False
        self.log.do(SetConfigEntry("api-gateway", "edge", GATEWAY))

    def want(self, *hosts: str, **more: Any) -> None:
        """Write the entry."""
        directory = {"Directory": self._pebble.directory, "DirectoryCACert": self._pebble.authority}
        entry = {"Hosts": list(hosts), "TermsAgreed": True, **directory, **more}
        self.log.do(SetConfigEntry("acme-certificate", "shop", entry))

    @property
    def row(self) -> AcmeCertificate:
        """What has become of it."""
        return self.log.machine.store.of(AcmeCertificates).rows.get("shop") or AcmeCertificate("")

    @asynccontextmanager
    async def leading(self, secrets: TokenSecrets = SECRETS, dns_hook: str = "") -> AsyncIterator[CertificateOrders]:
        """Lead for a while."""

        async def write(command: Any) -> None:
            issued = command.certificate.certificate if isinstance(command, SetAcmeCertificate) else ""
            if self.writes_fail and issued and not self.unwritten:
                self.unwritten.append(issued)
                raise RaftError("the journal is busy")
            self.log.do(command)

        store = self.log.machine.store
        made = CertificateOrders(lambda: store, lambda: True, write, secrets, lambda name, key: key, "", dns_hook)
        task = asyncio.create_task(made.run(self.log.watches))
        try:
            yield made
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)


@pytest.fixture
async def leader(pebble: LocalPebble, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Leader]:
    """A leader that finds all hosts at a port of loopback where somebody listens."""

    async def loopback(host: str) -> list[str] | None:
        return ["127.0.0.1"] if host != "nowhere.example" else None

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        answers = {f"/.well-known/acme-challenge/{one.token}": one.key_authorization for one in made.row.challenges}
        with closing(writer), suppress(asyncio.IncompleteReadError):  # some only look whether anybody listens
            path = (await reader.readuntil(b"\r\n\r\n")).split()[1].decode()
            writer.write(f"HTTP/1.1 200 OK\r\n\r\n{answers.get(path, '')}".encode())

    made = Leader(pebble)
    server = await asyncio.start_server(answer, "127.0.0.1", 0)
    monkeypatch.setattr(self_check, "HTTP_PORT", server.sockets[0].getsockname()[1])
    monkeypatch.setattr(self_check, "resolve_host", loopback)
    monkeypatch.setattr(orders, "POLL_S", 0.02)
    async with server:
        yield made


async def test_a_certificate_is_ordered_kept_and_replaced(leader: Leader) -> None:
    leader.want("shop.example")
    async with leader.leading():
        await eventually(lambda: bool(leader.row.certificate))
        first = leader.row
        assert not first.problem
        assert not first.challenges
        assert key_problem(first.certificate, SECRETS.decrypt(certificate_key_name("shop"), first.sealed_key)) == ""
        assert parse_timestamp(first.renew_at) < parse_timestamp(first.expires_at)
        leader.want("shop.example", "www.shop.example")
        await eventually(lambda: leader.row.certificate != first.certificate)
        assert len(leader.log.machine.store.of(AcmeAccounts).rows) == 1
        leader.log.do(DeleteConfigEntry("api-gateway", "edge"))
        leader.log.do(DeleteConfigEntry("acme-certificate", "shop"))
        await eventually(lambda: not leader.row.name)


async def test_an_issued_certificate_is_not_ordered_again_because_its_write_failed(
    leader: Leader, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Authorities issue the same certificate a few times a week only."""
    monkeypatch.setattr(orders, "WRITE_RETRY_S", 0.02)
    leader.writes_fail = True
    leader.want("shop.example")
    async with leader.leading():
        await eventually(lambda: bool(leader.row.certificate))
    assert leader.unwritten == [leader.row.certificate]


async def test_a_failure_keeps_the_old_certificate_and_a_changed_entry_is_retried_immediately(leader: Leader) -> None:
    leader.want("shop.example")
    async with leader.leading():
        await eventually(lambda: bool(leader.row.certificate))
        first = leader.row
        leader.want("shop.example", "www.blocked.example")
        await eventually(lambda: leader.row.failures == 1)
        assert "blocked.example" in leader.row.problem
        assert parse_timestamp(leader.row.retry_at) > time.time() + 290
        assert leader.row.certificate == first.certificate
        leader.want("shop.example", "www.shop.example")
        await eventually(lambda: leader.row.certificate != first.certificate)
        assert (leader.row.failures, leader.row.problem) == (0, "")


async def test_unreachable_hosts_are_reported_and_awaited(leader: Leader, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(orders, "PROPAGATION_S", 0.0)
    found = self_check.resolve_host

    async def nowhere(host: str) -> None:
        return None

    monkeypatch.setattr(self_check, "resolve_host", nowhere)
    leader.want("later.example")
    async with leader.leading():
        await eventually(lambda: leader.row.problem == "later.example has no address in DNS")
        assert leader.row.failures == 0
        monkeypatch.setattr(self_check, "resolve_host", found)
        await eventually(lambda: bool(leader.row.certificate))
        assert leader.row.problem == ""


async def test_a_changed_entry_does_not_wait_for_its_old_order(leader: Leader) -> None:
    leader.want("nowhere.example")
    async with leader.leading():
        await eventually(lambda: bool(leader.row.challenges))
        leader.want("shop.example")
        await eventually(lambda: bool(leader.row.certificate))


async def test_the_order_proceeds_after_a_while_even_if_the_self_check_fails(
    leader: Leader, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may see gateways that a server does not."""
    monkeypatch.setattr(orders, "SELF_CHECK_TIMEOUT_S", 0.0)
    leader.want("nowhere.example")
    async with leader.leading():
        await eventually(lambda: bool(leader.row.certificate))


async def test_a_certificate_encrypted_by_another_cluster_is_ordered_again(leader: Leader) -> None:
    leader.want("shop.example")
    async with leader.leading():
        await eventually(lambda: bool(leader.row.certificate))
    first = leader.row
    async with leader.leading(TokenSecrets(KeyRing(b"k" * 32))):
        await eventually(lambda: leader.row.certificate != first.certificate)


async def test_a_new_leader_restarts_an_interrupted_order(leader: Leader) -> None:
    leader.want("shop.example")
    async with leader.leading():
        await eventually(lambda: bool(leader.row.challenges or leader.row.certificate))
    left = replace(leader.row)
    async with leader.leading():
        await eventually(lambda: bool(leader.row.certificate))
    assert not leader.row.challenges or left.certificate
    assert len(leader.log.machine.store.of(AcmeAccounts).rows) == 1


async def test_a_certificate_for_another_key_is_not_stored(leader: Leader, monkeypatch: pytest.MonkeyPatch) -> None:
    request = directory.signing_request
    monkeypatch.setattr(orders, "signing_request", lambda form: (Pair().key, request(form)[1]))
    leader.want("shop.example")
    async with leader.leading():
        await eventually(lambda: bool(leader.row.problem))
    assert "not the key of Certificate" in leader.row.problem
    assert not leader.row.certificate


async def test_a_stored_certificate_for_another_key_is_replaced(leader: Leader) -> None:
    leader.want("shop.example")
    async with leader.leading():
        await eventually(lambda: bool(leader.row.certificate))
        wrong = replace(leader.row, certificate=Pair().certificate)
        leader.log.do(SetAcmeCertificate(wrong))
        await eventually(lambda: leader.row.certificate != wrong.certificate)


async def test_entries_with_the_same_hosts_are_ordered_in_turn(
    leader: Leader, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A directory may return the first order, while it is open, for the second request too."""
    steps: list[str] = []

    async def ordered(_: CertificateOrders, name: str, form: Any, check_s: float) -> AcmeCertificate:
        steps.append("begin")
        await asyncio.sleep(0)
        steps.append("end")
        raise RaftError("not issued")

    monkeypatch.setattr(CertificateOrders, "_obtain_certificate", ordered)
    references = [{"Kind": "acme-certificate", "Name": name} for name in ("one", "two")]
    listener = {"Name": "web", "Port": 443, "TLS": {"Certificates": references}}
    leader.log.do(SetConfigEntry("api-gateway", "edge", {"Listeners": [listener]}))
    leader.log.do(SetConfigEntry("acme-certificate", "one", {"Hosts": ["a.example", "b.example"]}))
    leader.log.do(SetConfigEntry("acme-certificate", "two", {"Hosts": ["B.example", "a.example"]}))
    async with leader.leading():
        await eventually(lambda: len(steps) == 4)
    assert steps == ["begin", "end", "begin", "end"]


async def test_a_failed_host_is_omitted(leader: Leader) -> None:
    async def finish(self: directory.Directory, order: directory.Order) -> str:
        if any(one.challenge.host == "dead.example" for one in order.challenges):
            raise validation_error({"dead.example": "no response"})
        return await original(self, order)

    original = directory.Directory.finish
    leader.want("shop.example", "dead.example")
    with patch.object(directory.Directory, "finish", finish):
        async with leader.leading():
            await eventually(lambda: bool(leader.row.certificate))
    assert (leader.row.hosts, leader.row.problem) == (("shop.example",), "dead.example: no response")


async def test_a_wildcard_is_validated_by_signed_updates(leader: Leader) -> None:
    key, updates = dns.tsig.Key("acme", "c2VjcmV0"), []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            size = int.from_bytes(await reader.readexactly(2))
            message = dns.message.from_wire(await reader.readexactly(size), keyring=key)
            updates.append((message.had_tsig, message.update[0].name.to_text(), bool(message.update[0].deleting)))
            writer.write(dns.message.make_response(message).to_wire(prepend_length=True))

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server, leader.leading():
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        update = {"Server": address, "Zone": "example", "KeyName": "acme", "Secret": "c2VjcmV0"}
        leader.want("*.wild.example", DNS={"RFC2136": update, "PropagationSeconds": 0})
        await eventually(lambda: bool(leader.row.certificate or leader.row.problem))
    assert (leader.row.problem, leader.row.hosts) == ("", ("*.wild.example",))
    assert updates == [(True, "_acme-challenge.wild.example.", deleting) for deleting in (False, True)]


async def test_a_missing_dns_hook_is_reported(leader: Leader, tmp_path: Path) -> None:
    leader.want("*.hook.example", Challenge="dns-01")
    async with leader.leading(dns_hook=str(tmp_path / "missing")):
        await eventually(lambda: bool(leader.row.problem))
    assert leader.row.problem == "*.hook.example: cannot run acme_dns_hook: No such file or directory"


async def test_renew_replaces_a_certificate_that_is_not_due_even_if_the_leader_changes(leader: Leader) -> None:
    leader.want("shop.example")
    async with leader.leading() as running:
        await eventually(lambda: bool(leader.row.certificate))
        first = leader.row
        assert await running.renew(RenewAcmeCertificate("shop")) == {"Started": True}
    assert leader.row.certificate == first.certificate
    async with leader.leading():
        await eventually(lambda: leader.row.certificate != first.certificate)
    assert parse_timestamp(leader.row.renew_at) > time.time()


async def test_renew_skips_the_backoff_without_reissuing_for_the_other_hosts(leader: Leader) -> None:
    async def order(self: directory.Directory, request: bytes, replaces: str = "") -> directory.Order:
        placed = await original(self, request, replaces)
        if any(one.challenge.host == "down.example" for one in placed.challenges):
            raise validation_error({"down.example": "no response"})
        return placed

    original = directory.Directory.order
    leader.want("shop.example", "down.example")
    async with leader.leading() as running:
        with patch.object(directory.Directory, "order", order):
            await eventually(lambda: leader.row.failures == 1)
            partial = leader.row
            await running.renew(RenewAcmeCertificate("shop"))
            await eventually(lambda: leader.row.failures == 2)
        assert (leader.row.certificate, leader.row.hosts) == (partial.certificate, ("shop.example",))
        await running.renew(RenewAcmeCertificate("shop"))
        await eventually(lambda: leader.row.hosts == ("shop.example", "down.example"))


async def test_renew_leaves_an_order_in_flight_alone(leader: Leader) -> None:
    leader.want("nowhere.example")
    async with leader.leading() as running:
        await eventually(lambda: bool(leader.row.challenges))
        before = leader.row
        assert await running.renew(RenewAcmeCertificate("shop")) == {"Started": False}
        assert leader.row == before


async def test_renew_rejects_an_entry_that_is_missing_or_unused(leader: Leader) -> None:
    leader.log.do(DeleteConfigEntry("api-gateway", "edge"))
    leader.want("shop.example")
    async with leader.leading() as running:
        with pytest.raises(Refused, match="there is no acme-certificate 'shpo'"):
            await running.renew(RenewAcmeCertificate("shpo"))
        with pytest.raises(Refused, match="no listener uses"):
            await running.renew(RenewAcmeCertificate("shop"))


async def test_a_renewal_names_the_certificate_that_it_replaces(leader: Leader) -> None:
    leader.want("shop.example")
    with patch.object(directory.Directory, "order", autospec=True, side_effect=directory.Directory.order) as order:
        async with leader.leading() as running:
            await eventually(lambda: bool(leader.row.certificate))
            first = leader.row.certificate
            await running.renew(RenewAcmeCertificate("shop"))
            await eventually(lambda: leader.row.certificate != first)
    assert [call.args[2] for call in order.call_args_list] == ["", first]


async def test_the_other_hosts_do_not_wait_for_a_second_full_self_check(
    leader: Leader, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def finish(self: directory.Directory, order: directory.Order) -> str:
        if any(one.challenge.host == "dead.example" for one in order.challenges):
            monkeypatch.setattr(orders, "SELF_CHECK_TIMEOUT_S", 3600.0)
            raise validation_error({"dead.example": "no response"})
        return await original(self, order)

    original = directory.Directory.finish
    monkeypatch.setattr(directory.Directory, "finish", finish)
    monkeypatch.setattr(orders, "SELF_CHECK_TIMEOUT_S", 0.0)
    monkeypatch.setattr(orders, "RECHECK_TIMEOUT_S", 0.0)
    leader.want("nowhere.example", "dead.example")
    async with leader.leading():
        await eventually(lambda: leader.row.hosts == ("nowhere.example",))


async def test_a_failed_poll_for_the_renewal_time_is_retried(leader: Leader, monkeypatch: pytest.MonkeyPatch) -> None:
    soon_s = int(time.time()) + 3600
    replies = [schedule.OrderError("unreachable", rejected=False), schedule.RenewalInfo(soon_s, 0.0)]
    monkeypatch.setattr(schedule, "UNREACHABLE_BACKOFF_S", 0.05)
    monkeypatch.setattr(directory.Directory, "renewal_info", AsyncMock(side_effect=replies))
    leader.want("shop.example")
    async with leader.leading():
        await eventually(lambda: parse_timestamp(leader.row.renew_at) == soon_s)
