"""How a terminating gateway reaches one service outside of the mesh: addresses, TLS, and what hinders it."""

from __future__ import annotations

import asyncio
import logging
import ssl
import time
from collections import deque
from collections.abc import Callable, Container, Mapping, Sequence
from typing import Any

from proxy.clusters.app_channel import AppChannel
from proxy.clusters.external.addresses import HostAddresses
from proxy.clusters.external.connection import OutsideConnection
from proxy.clusters.external.probe import shake_hands, shown_at
from proxy.clusters.external.tls import NoTls, application_protocols, context_for, described, stamps_of, trouble_with
from proxy.clusters.external.tls_sessions import OutsideSessions
from proxy.logs.limited_log import LimitedLog
from proxy.net.poller import Poller
from proxy.net.reachable import try_port
from proxy.net.tasks import Tasks
from proxy.net.tcp import Address
from raftstate.model.address import host_port, is_ip
from raftstate.model.inward import Ip
from raftstate.model.outside import OutsideService, OutsideState, OutsideTls

log = logging.getLogger("lictor.proxy.outside")

NOWHERE = "the catalog has no instance of it, and its service-defaults no Destination"
SUSPECT_S = 10.0
"""How long a place that took no connection comes after the others."""
ATTEMPT_S = 1.5
"""How long one place is awaited where there may be another."""
NAMED_MAX = 1000
"""Hosts below a domain whose addresses are kept."""
UNKNOWN_HOST = frozenset((400, 404, 421))
"""What servers answer to requests for a host that they do not know."""
LOOK_EVERY_S, LOOK_AGAIN_S = 600.0, 15.0
"""How often a certificate is looked at, and how soon a service is tried again that was not reached."""


class WayOut:
    """Connects to one service outside."""

    def __init__(self, name: str, poller: Poller, tasks: Tasks, own: Callable[[], Container[Ip]]) -> None:
        """``own`` returns the addresses of the mesh's hosts."""
        self.name = name
        self.host = b""
        """What requests get as their ``Host``; empty: that of their caller."""
        self.secure = False
        self.certificate: tuple[tuple[str, ...], float] | None = None
        """The names in the certificate that was shown last, and when it expires."""
        self.trouble = ""
        """Why nothing can be reached; empty: nothing is known that hinders calls."""
        self._spec = OutsideService(name)
        self._poller, self._tasks, self._own = poller, tasks, own
        self._places: deque[HostAddresses] = deque()
        self._named: dict[tuple[str, int], HostAddresses] = {}
        """Hosts that patterns stand for; the last one called comes last."""
        self._context: ssl.SSLContext | None = None
        self._sessions = OutsideSessions()
        self._stamps: tuple[object, ...] = ()
        self._renewing: asyncio.Task[None] | None = None
        self._loading: asyncio.Task[None] | None = None
        self._log = LimitedLog(log)
        self._look_at = 0.0
        self._refused = ""
        """Why the last connection failed."""

    def update(self, spec: OutsideService) -> None:
        """Take the configuration, before any call by it."""
        before = self._spec
        if (spec.tls, spec.protocol) != (before.tls, before.protocol):
            self._loading = self._renewing = self._tasks.spawn(self._renew())
            self.certificate, self._look_at, self._refused = None, 0.0, ""
        self._spec = spec
        if spec.places != before.places:
            known = {(one.host, one.port): one for one in self._places}
            self._places = deque(
                known.get((one.host, one.port)) or HostAddresses(one.host, one.port, self._tasks, self._own)
                for one in spec.places
            )
        self.secure = spec.tls is not None
        self.host = b"" if spec.keeps_host else _host_of(spec)

    async def _tls_of(self, spec: OutsideService) -> tuple[ssl.SSLContext | None, tuple[object, ...], str]:
        """Return the context of connections, what differs when its files change, and why there is no context."""
        if spec.tls is None:
            return None, (), ""
        stamps = stamps_of(spec.tls)
        try:
            return await asyncio.to_thread(context_for, spec.tls, application_protocols(spec.protocol)), stamps, ""
        except NoTls as error:
            log.warning("%s cannot be called: %s", self.name, error)
            return None, stamps, str(error)

    async def _renew(self) -> None:
        """Read the files of TLS again; connections go on with what was read before until that is done."""
        spec = self._spec
        found = await self._tls_of(spec)
        if (spec.tls, spec.protocol) == (self._spec.tls, self._spec.protocol):
            self._context, self._stamps, self.trouble = found
            self._sessions = OutsideSessions()

    async def _loaded(self) -> None:
        while self._loading is not None and not self._loading.done():
            await asyncio.wait([self._loading])

    def state(self) -> OutsideState:
        """Return what is known of the service."""
        names, expires = self.certificate or ((), 0.0)
        places = tuple(host_port(one.host, one.port) for one in self._places)
        return OutsideState(self.name, places, self.secure, names, expires, self.trouble or self._refused)

    async def _look(self) -> None:
        """Try the service, so that its certificate is known before somebody calls, and that it is reached again."""
        try:
            async with asyncio.timeout(LOOK_AGAIN_S):
                await self.trial()
        except OSError as error:  # also when the time has passed
            self._failed(OSError(str(error) or "no answer"))
        else:
            self._refused = ""

    def _failed(self, error: OSError) -> None:
        self._refused = str(error)
        self._look_at = min(self._look_at, self._poller.now() + LOOK_AGAIN_S)

    def tick(self, now: float) -> None:
        """Resolve names again, read changed files, and try the service from time to time. Called every second."""
        for place in self._places:
            place.tick(now)
        tls = self._spec.tls
        idle = self._renewing is None or self._renewing.done()
        if tls is not None and idle and stamps_of(tls) != self._stamps:
            self._renewing = self._tasks.spawn(self._renew())
        if now >= self._look_at and (self._refused or self._context is not None):
            self._look_at = now + LOOK_EVERY_S
            self._tasks.spawn(self._look())

    # Connections

    def connect(self, app: AppChannel) -> None:
        """Start to connect; ``app`` gets the outcome."""
        connection = OutsideConnection(app, self._poller)
        connection.task = self._tasks.spawn(self._connect(connection))

    async def _connect(self, connection: OutsideConnection) -> None:
        try:
            await self._loaded()
            if self.trouble:
                raise OSError(self.trouble)
            name = ""
            if self._spec.by_name:
                name = await connection.name_asked_for(needed=all(map(_is_pattern, self._places)))
            await self._reach(connection, self._in_turn(name))
        except OSError as error:
            self._log.warning("call", f"{self.name} cannot be reached: {error}")
            connection.fail(error)
        except asyncio.CancelledError:  # the call has ended, perhaps as it took too long
            connection.fail(ConnectionAbortedError("the call has ended"))
            raise

    async def _reach(self, connection: OutsideConnection, places: Sequence[HostAddresses]) -> None:
        """Connect to the first place that answers. If none does, resolve names anew, and try what they lead to now.
        Raises OSError."""
        refused: set[Address] = set()
        failure = OSError("no answer")
        for again in (False, True):
            for place in places:
                has_choice = not again and (len(places) > 1 or not place.is_fixed)
                place.avoid_until = time.monotonic() + SUSPECT_S
                try:
                    addresses = await place.addresses(again=again)
                    if refused.issuperset(addresses):
                        continue
                    async with asyncio.timeout(ATTEMPT_S if has_choice else None):
                        await self._connect_to(place, addresses, connection)
                except TimeoutError:
                    failure = OSError(f"{host_port(place.host, place.port)}: no answer")
                except OSError as error:
                    refused.update(place.known)
                    failure = OSError(self.explain(error, place))
                else:
                    place.avoid_until, self._refused = 0.0, ""
                    return
        self._failed(failure)
        try:
            raise failure
        finally:
            del failure  # it refers to this frame

    async def _connect_to(
        self, place: HostAddresses, addresses: Sequence[Address], connection: OutsideConnection
    ) -> None:
        """Connect to one place. Raises OSError."""
        context, sessions = self._context, self._sessions
        if context is None:
            await connection.connect(addresses)
            return
        name, server = self._name_at(place), host_port(place.host, place.port)
        session = sessions.session(server)
        try:
            tls = await connection.connect_by_tls(addresses, context, name, session)
        except ssl.SSLError:
            if session is None:
                raise
            sessions.forget(server)  # the server may not be able to resume
            tls = await connection.connect_by_tls(addresses, context, name, None)
        sessions.connected(server, tls)

    def _in_turn(self, name: str) -> Sequence[HostAddresses]:
        """Return the places to try, in this order: calls are shared out, and places that took no connection lately
        come last. ``name``: the host that the caller asks for, if it has. Raises OSError if there is none."""
        hosts = [place for place in self._places if not _is_pattern(place)]
        for place in self._places if name else ():
            if place.host.rstrip(".").lower() == name:
                return (place,)
            if _is_pattern(place) and name.endswith(place.host[1:].rstrip(".").lower()):
                return (self._below(name, place.port),)
        if not self._places:
            raise OSError(NOWHERE)
        if not hosts:
            known = ", ".join(place.host for place in self._places)
            raise OSError(f"callers say by TLS which of {known} they call, and this one named {name or 'none'}")
        self._places.rotate(-1)
        now = time.monotonic()
        return sorted(hosts, key=lambda place: max(place.avoid_until - now, 0.0))

    def _below(self, name: str, port: int) -> HostAddresses:
        """Return a host that only a pattern names. It is resolved when it is called, if its time is over."""
        known = self._named.pop((name, port), None)
        found = known if known is not None and known.is_valid else HostAddresses(name, port, self._tasks, self._own)
        self._named[name, port] = found
        if len(self._named) > NAMED_MAX:
            del self._named[next(iter(self._named))]
        return found

    def _name_at(self, place: HostAddresses) -> str:
        """Return the name that a certificate must be for."""
        return (self._spec.tls.sni if self._spec.tls is not None else "") or place.host.rstrip(".")

    def explain(self, error: Exception, place: HostAddresses) -> str:
        """Return in words why a place was not reached."""
        why = trouble_with(error, self._name_at(place), self._spec.tls or OutsideTls())
        return f"{host_port(place.host, place.port)}: {why}"

    # Trials

    async def trial(self) -> None:
        """Return if a place takes connections and, with TLS, the handshake succeeds. Raises OSError that says what is
        wrong."""
        await self._loaded()
        if self.trouble:
            raise OSError(self.trouble)
        if not self._places:
            raise OSError(NOWHERE)
        failure: OSError | None = None
        for place in [one for one in self._places if not _is_pattern(one)]:
            try:
                await self._try(place)
            except OSError as error:
                failure = failure or error
            else:
                return
        if failure is not None:
            raise failure

    def complaint(self, requests: Mapping[tuple[str, int, str], int]) -> str:
        """Return that TLS is spoken there, or the rewritten ``Host`` not known, if no answer says anything else."""
        answers = {code for _, code, origin in requests if origin == "app"}
        unusable = any(origin == "app-down" and code != 503 for _, code, origin in requests)
        if not self.secure and not answers and unusable:
            return "gives no usable answer to plain HTTP: if it speaks TLS, give its part of the entry an SNI"
        if not self.host or not answers or not answers <= UNKNOWN_HOST:
            return ""
        return (
            f"answers {', '.join(map(str, sorted(answers)))} to every request, which has the Host"
            f" {self.host.decode()}: DisableAutoHostRewrite leaves them that of their caller"
        )

    async def _try(self, place: HostAddresses) -> None:
        name, addresses = self._name_at(place), place.known
        shown: Mapping[str, Any] | None = None
        try:
            addresses = await place.addresses(again=True)
            if self._context is None:
                await try_port(str(addresses[0][1][0]), place.port)
                return
            shown = await shake_hands(self._poller, addresses, self._context, name)
        except OSError as error:
            text = self.explain(error, place)
            if isinstance(error, ssl.SSLCertVerificationError):
                text += f" ({await shown_at(self._poller, addresses, name)})"
            raise OSError(text) from None
        if shown is None:
            why = "see its log"
            if self._spec.tls is not None and not self._spec.tls.cert_file:
                why = "as one does that wants a client certificate: name one by CertFile and KeyFile"
            raise OSError(f"{host_port(place.host, place.port)}: it ends each connection after the handshake, {why}")
        self.certificate = described(shown)


def _is_pattern(place: HostAddresses) -> bool:
    """Whether a place stands for all hosts below a domain."""
    return place.host.startswith("*.")


def _host_of(spec: OutsideService) -> bytes:
    """Return the name of a service outside, as requests have it; empty if only addresses are known."""
    named = next((one.host for one in spec.places if not is_ip(one.host)), "")
    return (named.rstrip(".") or (spec.tls.sni if spec.tls is not None else "")).encode("idna" if named else "ascii")
