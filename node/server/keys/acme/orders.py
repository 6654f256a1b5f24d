"""Orders and renews the certificates of all ``acme-certificate`` entries, on the leader.

A new leader restarts unfinished orders with the same account. Listeners keep serving the current certificate until
its replacement has been issued.
"""

import asyncio
import logging
import random
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, Protocol
from weakref import WeakValueDictionary

import msgspec
from msgspec.structs import replace

from node.backend.protocol.operator_rpcs import AcmeRenewal, RenewAcmeCertificate
from node.errors import NodeError, Refused
from node.security.tls.served_certificates import key_problem
from node.server.keys.acme import schedule, self_check
from node.server.keys.acme.accounts import account_for, account_id
from node.tasks import Tasks
from proxy.http_client.environment import ProxyEnvironment
from proxy.net.jobs import rounds
from raftstate.entries.kinds.acme_certificate import ACME_CERTIFICATE, DNS_01, AcmeEntry, challenge_for
from raftstate.entries.kinds.acme_dns import DnsSettings
from raftstate.entries.kinds.api_gateway import API_GATEWAY, GatewayEntry, Listener
from raftstate.errors import RaftError
from raftstate.model.rows.acme import AcmeAccount, AcmeCertificate, AcmeChallenge, certificate_key_name
from raftstate.model.values.times import format_time
from raftstate.replica.watch import Watches
from raftstate.state.acme_certificates import AcmeAccounts, AcmeCertificates
from raftstate.state.commands import Command, DeleteAcmeCertificate, SetAcmeAccount, SetAcmeCertificate
from raftstate.state.setting_tables import ConfigEntry
from raftstate.state.store import Store
lazy from node.server.keys.acme import dns_challenge
lazy from node.server.keys.acme.directory import Directory, new_account_key, signing_request

log = logging.getLogger("lictor.acme")

POLL_S = 1.0
CONCURRENCY_MAX = 4
"""Maximum number of concurrent orders."""
PROPAGATION_S = 10.0
SELF_CHECK_TIMEOUT_S = 120.0
"""How long gateways may take to serve the challenges before a problem is reported, and the total wait for them.

After the total wait, the CA is asked to validate anyway, because it may reach gateways that a server cannot.
"""
RECHECK_TIMEOUT_S = 30.0
"""The self-check timeout when an order is retried without its failed hosts.

It is shorter because the remaining hosts have already had the full wait.
"""
WRITE_RETRY_S = 5.0
"""Delay after a failed write."""


class Secrets(Protocol):
    """Encrypts and decrypts with the cluster key."""

    def seal(self, name: str, secret: str) -> bytes: ...

    def decrypt(self, name: str, data: bytes) -> str: ...


class CertificateOrders:
    """The renewal loop. It runs on every server, but only acts on the leader."""

    def __init__(
        self,
        store: Callable[[], Store],
        is_leader: Callable[[], bool],
        write: Callable[[Command], Awaitable[Any]],
        secrets: Secrets,
        external_key: Callable[[str, str], str],
        proxy: str,
        dns_hook: str = "",
        proxy_environment: ProxyEnvironment = dict,
    ) -> None:
        """``write`` must not forward to another server: a decision is invalid once the leader changes.

        ``external_key`` decrypts an entry's external account key or TSIG secret, given the entry's name.
        """
        self._store = store
        self._is_leader = is_leader
        self._write = write
        self._secrets = secrets
        self._external_key = external_key
        self._proxy = proxy
        self._dns_hook = dns_hook
        self._proxy_environment = proxy_environment
        self._tasks = Tasks("acme")
        self._in_flight: dict[str, tuple[int, asyncio.Task[None]]] = {}
        """Each entry's running task, with the entry's ModifyIndex when the task started."""
        self._ordering: set[str] = set()
        """The entries whose running task is an order."""
        self._order_slots = asyncio.Semaphore(CONCURRENCY_MAX)
        self._accounts_lock = asyncio.Lock()
        self._renewal_polls: dict[str, tuple[float, int]] = {}
        """When each certificate's suggested renewal time is polled next, and how many polls have failed in a row."""
        self._host_locks: WeakValueDictionary[tuple[str, frozenset[str]], asyncio.Lock] = WeakValueDictionary()
        """Locks by directory and hosts."""
        self._usable: dict[str, tuple[int, bool]] = {}
        """Whether each stored certificate can be served, with the ModifyIndex at which that was checked."""

    async def run(self, watches: Watches) -> None:
        """Order certificates as they become due, until cancelled."""
        try:
            for _ in rounds():
                await watches.until(self._is_in_use)
                await asyncio.sleep(POLL_S)
                entries = (
                    self._store().config_entries.by_kind.get(ACME_CERTIFICATE.name, {}) if self._is_leader() else {}
                )
                self._cancel_outdated(entries)
                if self._is_leader():
                    await self._reconcile(entries, time.time())
        finally:
            await self._tasks.cancel_all()

    def _is_in_use(self) -> bool:
        store = self._store()
        entries = store.config_entries.by_kind.get(ACME_CERTIFICATE.name)
        return bool(entries or store.of(AcmeCertificates).rows or self._in_flight)

    async def renew(self, request: RenewAcmeCertificate) -> AcmeRenewal:
        """Mark a certificate as due now, so that this or the next leader orders it. Raises NodeError, RaftError."""
        name = request.name
        entry = self._store().config_entries.rows.get((ACME_CERTIFICATE.name, name))
        if entry is None:
            text = f"there is no acme-certificate {name!r}. See: lictor config list -kind acme-certificate"
            raise Refused(text, http_status=404)
        if not self._listeners(name):
            raise Refused(f"no listener uses the acme-certificate {name!r}: add it to a listener's TLS.Certificates")
        if name in self._ordering:
            return {"Started": False}
        spec = msgspec.convert(entry.entry, AcmeEntry)
        row = schedule.mark_due(spec, entry.modify_index, self._row(name), time.time())
        await self._write(SetAcmeCertificate(row))
        return {"Started": True}

    def _cancel_outdated(self, entries: Mapping[tuple[str, str], ConfigEntry]) -> None:
        """Cancel the work for entries that have changed, and forget tasks that have ended."""
        self._in_flight = {name: item for name, item in self._in_flight.items() if not item[1].done()}
        for name, (index, task) in self._in_flight.items():
            entry = entries.get((ACME_CERTIFICATE.name, name))
            if entry is None or entry.modify_index != index:
                task.cancel()

    async def _reconcile(self, entries: Mapping[tuple[str, str], ConfigEntry], now: float) -> None:
        for name in self._store().of(AcmeCertificates).rows.keys() - {name for _, name in entries}:
            self._usable.pop(name, None)
            self._renewal_polls.pop(name, None)
            await self._try_write(DeleteAcmeCertificate(name))
        for (_, name), entry in list(entries.items()):
            if name not in self._in_flight and (work := await self._due_work(name, entry, now)) is not None:
                self._in_flight[name] = entry.modify_index, self._tasks.spawn(work)

    async def _due_work(self, name: str, entry: ConfigEntry, now: float) -> Coroutine[Any, Any, None] | None:
        """Return the work that a certificate needs now, if any."""
        spec = msgspec.convert(entry.entry, AcmeEntry)
        row = self._row(name)
        if row.certificate and not await self._is_usable(row):
            row = replace(row, certificate="")
        if schedule.due_s(spec, entry.modify_index, row) <= now:
            listeners = self._listeners(name)
            challenge = challenge_for(spec, listeners)
            return self._order(name, replace(spec, challenge=challenge), entry.modify_index) if listeners else None
        poll_s, failures = self._renewal_polls.get(name, (0.0, 0))
        if row.certificate and poll_s <= now:
            self._renewal_polls[name] = now + schedule.RENEWAL_POLL_S, failures  # in case the poll is cancelled
            return self._poll_renewal_time(name, spec, failures)
        return None

    def _listeners(self, name: str) -> list[Listener]:
        """Return all listeners of the gateways that serve a certificate."""
        all_listeners: list[Listener] = []
        for row in self._store().config_entries.by_kind.get(API_GATEWAY.name, {}).values():
            listeners = msgspec.convert(row.entry, GatewayEntry).served_listeners
            refs = [ref for listener in listeners if listener.tls is not None for ref in listener.tls.certificates]
            if any((ref.kind, ref.name) == (ACME_CERTIFICATE.name, name) for ref in refs):
                all_listeners += listeners
        return all_listeners

    async def _is_usable(self, row: AcmeCertificate) -> bool:
        """Whether gateways can serve a stored certificate.

        The keys in a backup of another cluster cannot be decrypted, and an older release may have stored a
        certificate that does not match its key.
        """
        index, usable = self._usable.get(row.name, (None, False))
        if index != row.modify_index:
            try:
                key = self._secrets.decrypt(certificate_key_name(row.name), row.sealed_key)
            except ValueError:
                key = ""
            usable = not await asyncio.to_thread(key_problem, row.certificate, key)
            self._usable[row.name] = row.modify_index, usable
        return usable

    def _can_decrypt(self, name: str, sealed: bytes) -> bool:
        """Whether a secret was encrypted with this cluster's key."""
        try:
            self._secrets.decrypt(name, sealed)
        except ValueError:
            return False
        return True

    def _row(self, name: str) -> AcmeCertificate:
        return self._store().of(AcmeCertificates).rows.get(name) or AcmeCertificate(name)

    async def _try_write(self, command: Command) -> bool:
        """Write a command, and return whether that succeeded."""
        try:
            await self._write(command)
            return True
        except (NodeError, RaftError) as error:
            log.warning("acme: cannot write %s: %s", type(command).__name__, error)
            await asyncio.sleep(WRITE_RETRY_S)
            return False

    async def _order(self, name: str, spec: AcmeEntry, index: int) -> None:
        """Order a certificate and store the result."""
        self._ordering.add(name)
        try:
            command = SetAcmeCertificate(replace(await self._order_result(name, spec), tried_index=index))
            while not await self._try_write(command) and self._is_leader():
                pass  # retry the write: another order would count against the CA's duplicate certificate limit
        finally:
            self._ordering.discard(name)

    async def _order_result(self, name: str, spec: AcmeEntry) -> AcmeCertificate:
        """Order a certificate. Return a row with the certificate, or with the error and the next retry time."""
        try:
            return await self._order_under_lock(name, spec, SELF_CHECK_TIMEOUT_S)
        except (NodeError, RaftError) as error:
            log.warning("acme: no certificate for %s: %s", name, error)
            failures = self._row(name).failures + 1
            row, problem = await self._without_failed_hosts(name, spec, error)
            retry_at = format_time(time.time() + schedule.backoff_s(error, failures, random.random()))
            return replace(row, challenges=(), problem=problem, failures=failures, retry_at=retry_at)

    async def _without_failed_hosts(
        self, name: str, spec: AcmeEntry, error: Exception
    ) -> tuple[AcmeCertificate, str]:
        """Return the row to keep after a failure, and the error message.

        If only some hosts have failed, order a certificate for the remaining hosts when they need one.
        """
        problem = str(error)
        errors_by_host: dict[str, str] = {}
        while isinstance(error, schedule.OrderError) and error.hosts.keys() - errors_by_host.keys():
            errors_by_host |= error.hosts
            current = self._row(name)
            if not await self._is_usable(current):
                current = replace(current, certificate="")
            if not (hosts := schedule.fallback_hosts(spec, current, errors_by_host, time.time())):
                break
            try:
                return await self._order_under_lock(name, replace(spec, hosts=hosts), RECHECK_TIMEOUT_S), problem
            except (NodeError, RaftError) as next_error:
                error = next_error
                problem = f"{problem}; {next_error}"
        return self._row(name), problem

    async def _order_under_lock(self, name: str, spec: AcmeEntry, check_timeout_s: float) -> AcmeCertificate:
        # Let's Encrypt reuses a pending order for the same hosts, and only one key can finalize it.
        async with self._host_locks.setdefault((spec.url, frozenset(spec.names)), asyncio.Lock()):
            row = await self._obtain_certificate(name, spec, check_timeout_s)
        log.info("acme: %s has a new certificate; next renewal at about %s", name, row.renew_at)
        return row

    async def _obtain_certificate(self, name: str, spec: AcmeEntry, check_timeout_s: float) -> AcmeCertificate:
        """Return the row with a new certificate. ``check_timeout_s`` limits the self-check.

        Raises NodeError, RaftError.
        """
        external_key = self._external_key(name, spec.external_account.hmac_key) if spec.external_account else ""
        directory = Directory(spec, await self._account_key(spec), external_key, self._proxy, self._proxy_environment)
        current = self._row(name)
        async with self._order_slots:
            key, request = await asyncio.to_thread(signing_request, spec)
            order = await directory.order(
                request, current.certificate if set(current.hosts) & set(spec.names) else ""
            )
        async with AsyncExitStack() as cleanup:
            challenges = tuple(challenge.challenge for challenge in order.challenges)
            if challenges and spec.challenge == DNS_01:
                await self._publish_records(name, spec.dns or DnsSettings(), challenges, cleanup)
            elif challenges:
                await self._write(SetAcmeCertificate(replace(self._row(name), challenges=challenges, retry_at="")))
                await self._wait_for_gateways(name, challenges, spec.challenge, check_timeout_s)
            chain = await directory.finish(order)
        if problem := await asyncio.to_thread(key_problem, chain, key):
            raise schedule.OrderError(f"{spec.url} issued an unusable certificate: {problem}", rejected=False)
        renew_s, expires_s = schedule.renewal_and_expiry(chain, random.random())
        return AcmeCertificate(
            name,
            chain,
            self._secrets.seal(certificate_key_name(name), key),
            order_parameters=schedule.order_parameters(spec),
            expires_at=format_time(expires_s),
            renew_at=format_time(renew_s),
        )

    async def _publish_records(
        self, name: str, settings: DnsSettings, challenges: Iterable[AcmeChallenge], cleanup: AsyncExitStack
    ) -> None:
        """Publish the records of DNS-01 challenges until ``cleanup`` ends, and give them time to propagate."""
        publish: dns_challenge.Publish = partial(dns_challenge.run_hook, self._dns_hook)
        if (server := settings.rfc2136) is not None:
            publish = partial(dns_challenge.update, server, self._external_key(name, server.secret))
        if errors_by_host := await cleanup.enter_async_context(dns_challenge.published(challenges, publish)):
            raise schedule.validation_error(errors_by_host, rejected=False)
        await asyncio.sleep(settings.propagation_seconds)

    async def _wait_for_gateways(
        self, name: str, challenges: Iterable[AcmeChallenge], kind: str, timeout_s: float
    ) -> None:
        """Wait until the hosts resolve to gateways that serve the challenges, and report any problem meanwhile."""
        started_at = time.time()
        while reason := await self_check.challenge_problems(challenges, kind):
            waited_s = time.time() - started_at
            if waited_s > timeout_s:
                return
            if waited_s > PROPAGATION_S and reason != self._row(name).problem:
                await self._write(SetAcmeCertificate(replace(self._row(name), problem=reason)))
            await asyncio.sleep(POLL_S)

    async def _poll_renewal_time(self, name: str, spec: AcmeEntry, failures: int) -> None:
        """Move a renewal to the time that the CA suggests. ``failures``: how many polls have failed in a row."""
        row = self._row(name)
        try:
            directory = Directory(spec, await self._account_key(spec), "", self._proxy, self._proxy_environment)
            async with self._order_slots:
                info = await directory.renewal_info(row.certificate)
        except (NodeError, RaftError) as error:
            log.info("acme: cannot get the suggested renewal time of %s from the CA: %s", name, error)
            delay_s = schedule.backoff_s(error, failures + 1, random.random())
            self._renewal_polls[name] = time.time() + delay_s, failures + 1
            return
        self._renewal_polls[name] = time.time() + schedule.poll_interval_s(info), 0
        renew_at = row.renew_at if info is None else schedule.suggested_renewal(row, info, time.time())
        if renew_at != row.renew_at and self._row(name) == row:
            log.info("acme: the CA suggests renewing %s at %s", name, renew_at)
            await self._try_write(SetAcmeCertificate(replace(row, renew_at=renew_at)))

    async def _account_key(self, spec: AcmeEntry) -> str:
        """Return the account key. A new key is stored before its first use."""
        async with self._accounts_lock:
            rows = self._store().of(AcmeAccounts).rows.values()
            account = account_for(spec, [row for row in rows if self._can_decrypt(row.id, row.sealed_key)])
            if account is None:
                id = account_id(spec)
                account = AcmeAccount(id, self._secrets.seal(id, new_account_key()))
                await self._write(SetAcmeAccount(account))
        return self._secrets.decrypt(account.id, account.sealed_key)
