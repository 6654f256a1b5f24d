"""Peer transport: carries Raft messages between servers over mTLS.

Each server dials one link to every other server and uses it only to send; it receives on the links that the others
dial. Two servers therefore never have to agree on which of two connections to keep, and a broken link is
re-established by the side that needs it. A frame is a 4-byte big-endian length followed by that many bytes.

Beside each such link it keeps one for stall notices (`notice_link.py`), to the same address.

A server also replies to one that its own log does not list, because that log may be behind.

Delivery and ordering across lanes are not guaranteed, and Raft does not need them.
"""

import asyncio
import logging
import ssl
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import Any

from raftstate.backoff import Backoff
from raftstate.errors import RaftError
from raftstate.lookups import connect_in_turn
from raftstate.model.levels import RAFT_PROTOCOLS
from raftstate.transport.link import (
    FRAME_BYTES_MAX,
    LaneOf,
    PeerRefused,
    Receiver,
    Sender,
    lane_of_message,
    server_address,
    with_length,
)
from raftstate.transport.notice_link import ALPN_NOTICES, NoticeLink
from raftstate.transport.slow_receiver import FULL_SPEED, LinkSpeed, SlowReceiver

log = logging.getLogger(__name__)

ALPN_RAFT = "lictor-raft/1"
OTHER_CLUSTER_ALERT = "TLSV1_UNRECOGNIZED_NAME"
"""OpenSSL's name for the alert with which a server rejects servers of other clusters."""
CONNECT_TIMEOUT_S = 2.0
"""For TCP alone. It is short, because a new attempt notices the end of a partition sooner than a retransmission."""
HANDSHAKE_TIMEOUT_S = 10.0
"""For TLS and the greeting, which take several round trips and may queue behind other traffic."""
READ_BYTES = 256 << 10
CLOSE_TIMEOUT_S = 0.5
BACKOFF_S_MIN, BACKOFF_S_MAX = 0.02, 0.5
NOTICE_REDIAL_S = 1.0
STABLE_AFTER_S = 1.0
"""A link that lasts less than this counts as a failed dial, so that servers that disagree do not redial in a tight
loop."""


class TlsPeerTransport:
    """Links to the other servers over TLS. Belongs to the event loop it is started on.

    - `context`: client context with this server's certificate, the cluster's CA and `RAFT_PROTOCOLS`.
    - `peer_name(ssl_object)`: node name of a verified certificate if it is a *server's*, else None.
    - `on_frame(peer, frame)`: a message arrived. If it raises RaftError, that link is closed.
    - `on_part(peer)`: a part of a message arrived.
    - `on_read()`: a link has no more data for now.
    - `on_connected(peer)`, `on_disconnected(peer)`: a link for sending is up, or lost.
    - `addresses_of(peer)`: where a server may be, since it may have moved or joined after the log was written.
    - `rejection_reason(peer, protocol)`: why a server that supports only this protocol is rejected, or "".
    - `fault_filter(peer, direction)`: True drops a message, `direction` is "out" or "in"; only for test clusters.

    The listener passes incoming links on once it has checked ALPN and role: `accept` takes streams, and
    `incoming` gives a protocol for `transport.set_protocol`.
    """

    def __init__(
        self,
        self_id: str,
        context: ssl.SSLContext,
        *,
        peer_name: Callable[[Any], str | None],
        on_frame: Callable[[str, bytes], None],
        on_part: Callable[[str], None] = lambda peer: None,
        on_read: Callable[[], None] = lambda: None,
        on_connected: Callable[[str], None] | None = None,
        on_disconnected: Callable[[str], None] | None = None,
        rejection_reason: Callable[[str, str], str] = lambda peer, protocol: "",
        fault_filter: Callable[[str, str], bool] | None = None,
        addresses_of: Callable[[str], Sequence[str]] = lambda peer: (),
        lane_of: LaneOf = lane_of_message,
        frame_bytes_max: int = FRAME_BYTES_MAX,
        queue_bytes_max: int = 32 << 20,
        queue_frames_max: int = 10_000,
    ) -> None:
        self.self_id = self_id
        self.context = context
        """The TLS context. It is replaced when the certificate is renewed, which takes effect at the next dial."""
        self.notice_context: ssl.SSLContext | None = None
        """Like `context`, for links that offer `ALPN_NOTICES`. Without it, no stall notices are sent."""
        self.fault_filter = fault_filter
        self.link_speeds: Mapping[str, LinkSpeed] = {}
        """The simulated speed of the link from each peer. It applies only with a `fault_filter`."""
        self.addresses_of = addresses_of
        self.frames_dropped = 0
        self._rejection_reason = rejection_reason
        self._peer_name, self._on_frame, self._on_read = peer_name, on_frame, on_read
        self._on_part = on_part
        self._on_connected, self._on_disconnected = on_connected, on_disconnected
        self._lane_of, self._frame_bytes_max = lane_of, frame_bytes_max
        self._queue_bytes_max, self._queue_frames_max = queue_bytes_max, queue_frames_max
        self.backoff = Backoff(BACKOFF_S_MIN, BACKOFF_S_MAX)
        self._dialers: dict[str, _Dialer] = {}
        self._receivers: dict[str, Receiver] = {}  # newest incoming link of each peer
        self._notice_links: dict[str, NoticeLink] = {}
        self._notice_receivers: dict[str, Receiver] = {}
        self._addresses: dict[str, str] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._running = False

    @property
    def connected(self) -> set[str]:
        """The peers whose outbound link is up."""
        return {peer for peer, dialer in self._dialers.items() if dialer.sender is not None}

    @property
    def callers(self) -> set[str]:
        """The peers whose inbound link is up."""
        return set(self._receivers)

    def sockets(self) -> dict[str, Any]:
        """Return the socket of each outbound link that is up."""
        return {peer: item.sender.raw_socket for peer, item in self._dialers.items() if item.sender is not None}

    def unreachable(self, for_s: float) -> set[str]:
        """Return the peers that have been unreachable for at least `for_s` seconds."""
        cutoff = asyncio.get_running_loop().time() - for_s
        return {peer for peer, item in self._dialers.items() if item.sender is None and item.down_since <= cutoff}

    async def start(self) -> None:
        """Begin to dial the peers set so far."""
        self._running = True
        self.set_peers(self._addresses)

    async def stop(self) -> None:
        """Close every link and wait for the dialers to end."""
        self._running = False
        dialers = list(self._dialers.values())
        self._dialers.clear()
        for receiver in [*self._receivers.values(), *self._notice_receivers.values()]:
            receiver.abort()
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*(dialer.stop() for dialer in dialers), return_exceptions=True)
        await asyncio.gather(*tasks, return_exceptions=True)

    def set_peers(self, addresses: Mapping[str, str]) -> None:
        """Set the other servers, as ID -> host:port. Connect to them, and disconnect from all others.

        A peer with an invalid address gets no link, and the others continue without it.
        """
        self._addresses = {
            peer: address
            for peer, address in addresses.items()
            if peer != self.self_id and _is_address(peer, address)
        }
        if not self._running:
            return
        for peer, dialer in list(self._dialers.items()):
            if self._addresses.get(peer) != dialer.address:
                del self._dialers[peer]
                dialer.cancel()
        for peer, address in self._addresses.items():
            if peer not in self._dialers:
                self._dialers[peer] = _Dialer(self, peer, address)

    def send(self, peer: str, frame: bytes) -> None:
        """Queue one message without blocking. It is dropped if there is no link or the queue is full.

        Raises RaftError for a frame above the size limit, which the peer would reject.
        """
        if len(frame) > self._frame_bytes_max:
            raise RaftError(
                f"a raft message has {len(frame)} bytes, more than {self._frame_bytes_max}: make it smaller"
            )
        dialer = self._dialers.get(peer) or self._dial_back(peer)
        if self.fault_filter is not None and self.fault_filter(peer, "out"):
            return
        if dialer is None or dialer.sender is None or not dialer.sender.send(frame):
            self.frames_dropped += 1

    def send_notice(self, peer: str, frame: bytes) -> None:
        """Like `send`, for a stall notice. Any thread may call it."""
        link = self._notice_links.get(peer)
        if link is not None and (self.fault_filter is None or not self.fault_filter(peer, "out")):
            link.send(with_length(frame))

    def _dial_back(self, peer: str) -> _Dialer | None:
        """Open a link to a server that is not a member here, for as long as its own link is up."""
        addresses = self.addresses_of(peer)
        if not (self._running and addresses and peer in self._receivers):
            return None
        self._dialers[peer] = _Dialer(self, peer, addresses[0])
        return self._dialers[peer]

    def drop_rejected(self) -> None:
        """Close the links to peers that are now rejected."""
        for peer, dialer in self._dialers.items():
            if dialer.sender is not None and self._rejection_reason(peer, dialer.sender.protocol):
                dialer.sender.abort()
        for receiver in list(self._receivers.values()):
            if self._rejection_reason(receiver.peer, receiver.protocol):
                receiver.abort()

    def incoming(self, peer: str, protocol: str = ALPN_RAFT) -> Receiver:
        """Return a protocol for a connection that `peer` dialled. The caller has checked its ALPN and certificate."""
        slow_receiver = partial(SlowReceiver, lambda: self.link_speeds.get(peer, FULL_SPEED))
        receiver: Callable[..., Receiver] = Receiver if self.fault_filter is None else slow_receiver
        return receiver(
            peer,
            self._frame_bytes_max,
            on_frame=self._received,
            on_part=self._received_part,
            on_read=self._on_read,
            on_open=self._opened,
            on_closed=self._closed,
            protocol=protocol,
        )

    def accept(self, peer: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Like `incoming`, for a connection that is already a pair of streams."""
        self._spawn(self._pump(peer, reader, writer), f"raft-receive-{peer}")

    def _spawn(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(_log_task_failure)
        return task

    async def _pump(self, peer: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        receiver = self.incoming(peer)
        error: Exception | None = None
        try:
            receiver.connection_made(writer.transport)
            while data := await reader.read(READ_BYTES):
                receiver.data_received(data)
        except OSError as failure:
            error = failure
        finally:
            receiver.connection_lost(error)
            writer.transport.abort()

    def _opened(self, receiver: Receiver) -> None:
        if not self._running:
            receiver.abort()
            return
        receivers = self._notice_receivers if receiver.protocol == ALPN_NOTICES else self._receivers
        old = receivers.get(receiver.peer)
        receivers[receiver.peer] = receiver
        if old is not None:
            old.abort()  # the peer has dialled again, so it no longer uses the old link
        if (dialer := self._dialers.get(receiver.peer)) is not None:
            dialer.dial_now()

    def _closed(self, receiver: Receiver) -> None:
        peer = receiver.peer
        if self._notice_receivers.get(peer) is receiver:
            del self._notice_receivers[peer]
        if self._receivers.get(peer) is not receiver:
            return
        del self._receivers[peer]
        if peer in self._dialers and peer not in self._addresses:
            self._dialers.pop(peer).cancel()

    def _received(self, peer: str, frame: bytes) -> None:
        if self.fault_filter is None or not self.fault_filter(peer, "in"):
            self._on_frame(peer, frame)

    def _received_part(self, receiver: Receiver) -> None:
        is_blocked = self.fault_filter is not None and self.fault_filter(receiver.peer, "in")
        if not is_blocked and receiver.protocol != ALPN_NOTICES:
            self._on_part(receiver.peer)

    # --- for the dialers ---

    async def _dial(self, peer: str, address: str) -> Sender:
        host, port = server_address(address)
        loop = asyncio.get_running_loop()
        sender = Sender(self._lane_of, self._queue_bytes_max, self._queue_frames_max)
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            tcp, _ = await connect_in_turn(
                host, lambda ip: loop.create_connection(asyncio.Protocol, ip, port), is_server=True
            )
        try:
            async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                transport = await loop.start_tls(tcp, sender, self.context, server_hostname=host)
                if transport is None or transport.is_closing():
                    raise PeerRefused("it closed the link")
                sender.connection_made(transport)
                tls = transport.get_extra_info("ssl_object")
                sender.protocol = tls.selected_alpn_protocol() or ""
                if sender.protocol not in RAFT_PROTOCOLS:
                    raise PeerRefused("it does not speak raft")
                if (name := self._peer_name(tls)) != peer:
                    raise PeerRefused(f"its certificate belongs to {f'server {name!r}' if name else 'no server'}")
                if reason := self._rejection_reason(peer, sender.protocol):
                    raise PeerRefused(reason)
                await asyncio.shield(sender.ready)
        except BaseException:
            sender.abort()
            tcp.abort()
            raise
        return sender

    async def _keep_notice_link(self, peer: str, address: tuple[Any, ...]) -> None:
        """Redial until it is cancelled, unless the peer takes no notices."""
        while self.notice_context is not None:
            try:
                with closing(NoticeLink(address, self.notice_context)) as link:
                    async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                        await link.connect()
                    if self._peer_name(link.tls) != peer or link.tls.selected_alpn_protocol() != ALPN_NOTICES:
                        with suppress(OSError):
                            await asyncio.wait_for(link.shut_down(), CONNECT_TIMEOUT_S)
                        return
                    await self._use_notice_link(peer, link)
            except OSError as error:
                log.debug("raft: no link for stall notices to server %s: %r", peer, error)
            await asyncio.sleep(NOTICE_REDIAL_S)

    async def _use_notice_link(self, peer: str, link: NoticeLink) -> None:
        self._notice_links[peer] = link
        try:
            await link.until_broken()
        finally:
            if self._notice_links.get(peer) is link:
                del self._notice_links[peer]

    def _link_up(self, peer: str) -> None:
        if self._on_connected is not None:
            self._on_connected(peer)

    def _link_down(self, peer: str) -> None:
        if self._on_disconnected is not None:
            self._on_disconnected(peer)


class _Dialer:
    """The link to one peer: dials, waits until it breaks, and redials with jittered backoff."""

    def __init__(self, owner: TlsPeerTransport, peer: str, address: str) -> None:
        self.address = address
        self.sender: Sender | None = None  # set while the link is up
        self.down_since = asyncio.get_running_loop().time()
        """When the link was lost; meaningless while it is up."""
        self._owner, self._peer = owner, peer
        self._redial = asyncio.Event()
        self._task = asyncio.get_running_loop().create_task(self._run(), name=f"raft-dial-{peer}")
        self._task.add_done_callback(_log_task_failure)

    def dial_now(self) -> None:
        """Skip the backoff and dial now, because the peer is known to be alive."""
        self._redial.set()

    def cancel(self) -> None:
        """Stop dialling this peer. Queued messages are still written."""
        self._task.cancel()
        if (sender := self.sender) is not None:
            # The peer may never answer the TLS close_notify.
            asyncio.get_running_loop().call_later(CLOSE_TIMEOUT_S, sender.abort)

    async def stop(self) -> None:
        """Cancel, and wait briefly for queued messages to be written and the link to close."""
        sender = self.sender
        self._task.cancel()
        await asyncio.wait([self._task])
        if sender is not None:
            await asyncio.wait([sender.closed], timeout=CLOSE_TIMEOUT_S)
            sender.abort()
            await asyncio.wait([sender.closed], timeout=CLOSE_TIMEOUT_S)

    async def _run(self) -> None:
        failures = 0
        logged_causes: set[str] = set()
        loop = asyncio.get_running_loop()
        while True:
            self._redial.clear()
            address = self._next_address(failures)
            try:
                self.sender = await self._owner._dial(self._peer, address)
            except Exception as error:  # noqa: BLE001 - whatever one address causes, the others must still be tried
                cause = str(_cause(error))
                if cause not in logged_causes:  # one line per outage and cause
                    log.warning("raft: no link to server %s at %s: %s; will keep trying", self._peer, address, cause)
                    logged_causes.add(cause)
                failures += 1
            else:
                log.info("raft: linked to server %s at %s", self._peer, address)
                started_at = loop.time()
                await self._run_link(self.sender)
                failures = failures + 1 if loop.time() - started_at < STABLE_AFTER_S else 0
                if not failures:
                    logged_causes.clear()
            await asyncio.sleep(BACKOFF_S_MIN / 2)
            try:
                async with asyncio.timeout(self._owner.backoff.delay_s(failures)):
                    await self._redial.wait()
            except TimeoutError:
                pass

    def _next_address(self, failures: int) -> str:
        """Take turns among the peer's possible addresses; its certificate identifies it."""
        addresses = list(dict.fromkeys([self.address, *self._owner.addresses_of(self._peer)]))
        return addresses[failures % len(addresses)]

    async def _run_link(self, sender: Sender) -> None:
        self._owner._link_up(self._peer)
        notices = self._owner._spawn(
            self._owner._keep_notice_link(self._peer, sender.address), f"raft-notices-{self._peer}"
        )
        try:
            error = await asyncio.shield(sender.closed)
            log.info("raft: lost the link to server %s: %s", self._peer, error or "closed by the peer")
        finally:
            self.sender, self.down_since = None, asyncio.get_running_loop().time()
            notices.cancel()
            sender.close()
            self._owner._link_down(self._peer)


def _cause(error: Exception) -> object:
    if isinstance(error, ssl.SSLError) and error.reason == OTHER_CLUSTER_ALERT:
        return "it belongs to another cluster"
    return "the connection timed out" if isinstance(error, TimeoutError) else error


def _is_address(peer: str, address: str) -> bool:
    try:
        server_address(address)
    except RaftError as error:
        log.warning("raft: no link to server %s: %s", peer, error)
        return False
    return True


def _log_task_failure(task: asyncio.Task[None]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        log.error("raft: the task %s failed: %r", task.get_name(), error, exc_info=error)
