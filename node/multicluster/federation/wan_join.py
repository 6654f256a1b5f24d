"""Joining a federation: two servers prove that they share a secret, and exchange their datacenters' details.

The handshake is the same as for a joining host (`node.backend.rpc.join`), with a ``datacenter`` token. The token is
created by an operator, or derived from the key that both datacenters share. Client hosts have ``encrypt`` too, so
servers that verify certificates also demand the other side's, whichever of them has begun the join.
"""

import asyncio
import hashlib
import logging
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from node.backend.protocol.operator_rpcs import JoinWan
from node.backend.protocol.wire import INDEX_PROBE, LINK_HELLO, LINK_JOIN, JoinHello, decode, encode
from node.backend.rpc.join import TIMEOUT_S, AuthenticatedServer, authenticated_connection, server_signature
from node.backend.rpc.methods import Call
from node.config.auto_join.resolver import JoinAddresses
from node.config.settings import is_loopback
from node.config.trusted_network import ADVICE, trusts_network
from node.errors import NodeError, PkiError, Refused, TimedOut, Unreachable
from node.multicluster.federation import rejoin
from node.multicluster.federation.links import Links
from node.multicluster.federation.membership import after_join
from node.multicluster.federation.messages import (
    REMOVED,
    SAME_CLUSTER,
    JoinChoices,
    JoinOffer,
    JoinSide,
    LinkJoin,
    Membership,
)
from node.multicluster.links.local_cluster import LocalCluster, PrimaryRole
from node.security.join_port.secret import PUBLIC_JOIN_KEY, SharedSecret
from node.security.tls.contexts import require_private_file
from node.security.tls.join_tokens import DATACENTER, JoinToken, create_token, derive_token, parse_token
from node.tasks import wait_for_event
from proxy.net.jobs import rounds
from raftstate.backoff import Backoff
from raftstate.model.reason_codes import SECURED
from raftstate.model.values.address import is_ip, split_host_port
from raftstate.state.cluster_keys import key_state
from raftstate.state.replication_tables import replication_state

log = logging.getLogger("lictor.federation")

WAN_PORT = 8302
RPC_PORT = 8300
TOKEN_TTL_S = 600
CONNECT_TIMEOUT_S = 4.0
"""For each port that is tried. A firewall may drop connections to the WAN port, and allow the RPC port."""
RETRY_S_MIN = 0.25
WRITE_ATTEMPTS = 5
LOOPBACK_KEY = b"lictor development servers on loopback"
"""Takes the place of the shared key with ``federation.open_on_loopback``, or on a trusted network. It is public."""
NO_ADDRESS = "auto-join failed or found no address; this server's log has the reason"
NEEDS_KEY = (
    "joining a federation needs a secret: give both datacenters the same `encrypt` key or federation.key_file, or "
    f"use a token from `lictor join-token create -role datacenter`. Or, {ADVICE} on all servers"
)


def shared_key(local: LocalCluster) -> bytes:
    """Return the key that this datacenter shares with others; empty if there is none. Raises PkiError."""
    settings = local.config.federation
    if not settings.key_file:
        if local.shared_key not in (b"", PUBLIC_JOIN_KEY):
            return local.shared_key
        if settings.open_on_loopback or (local.shared_key and trusts_network()):
            return LOOPBACK_KEY
        return b""
    path = Path(settings.key_file)
    require_private_file(path)
    try:
        text = path.read_text().strip()
        if len(text) < 24:
            raise ValueError("it is too short")
        return SharedSecret(text).join_key
    except (OSError, ValueError) as error:
        raise PkiError(
            f"federation.key_file {path} cannot be used ({error}): copy it from another datacenter, or create it "
            "with `lictor keygen`"
        ) from None


class WanJoin:
    """Both sides of a join. Raises PkiError if the key file is unusable."""

    def __init__(self, local: LocalCluster, links: Links, role: PrimaryRole) -> None:
        self._local = local
        self._links = links
        self._role = role
        self._key = shared_key(local)
        self._retry_error = ""
        self._has_joined = False
        self._was_removed = False
        self._had_links = local.has_links()
        self._retry_now = asyncio.Event()

    def _require_enabled(self) -> None:
        if not self._local.config.federation.enabled:
            raise Refused(
                f"WAN federation is disabled in datacenter {self._local.config.datacenter}, by ports.serf_wan = -1 "
                "or federation.enabled = false",
                http_status=403,
            )

    def _require_valid_certificate(self) -> None:
        if error := self._local.wrong_datacenter():
            raise Refused(str(error), http_status=409)

    async def _require_leader(self) -> None:
        """Raise NodeError unless this cluster has a leader, which can store a link."""
        await self._local.backend.query(*INDEX_PROBE)

    def _needs_certificate(self, token: JoinToken) -> bool:
        is_encrypt = token.shared and self._key == self._local.shared_key
        return is_encrypt and self._local.admission.verifies_datacenters

    async def _side(self) -> JoinSide:
        await self._local.current_rows()
        return JoinSide(self._links.membership(), self._role.primary(), self._local.config.federation.share_acls)

    # -- the accepting side ----------------------------------------------------------------------------------------

    def _token(self, public_part: bytes) -> JoinToken:
        self._require_enabled()
        try:
            local = self._local
            token = derive_token(local.token_key(), public_part, time.time(), self._key, local.replica.cluster_id)
        except PkiError as error:
            raise Refused(str(error), http_status=403) from None
        if token.role != DATACENTER:
            raise _wrong_role(token)
        if token.shared:
            self._require_usable_key()
        return token

    def _require_usable_key(self) -> None:
        """Raise Refused if the shared key derives from an ``encrypt`` key that admits only client agents."""
        local = self._local
        if self._key == local.shared_key and key_state(local.store()).secure_step:
            raise Refused(
                f"since `lictor secure`, datacenter {local.config.datacenter} does not federate by `encrypt`: use a "
                "token from `lictor join-token create -role datacenter`, or a federation.key_file with another key",
                reason=SECURED,
                http_status=403,
            )

    async def hello(self, call: Call) -> bytes:
        """Prove to a joining server that this server knows its token."""
        request = decode(call.body, JoinHello)
        return self._token(request.token).server_proof(self._local.certificate_hash(), request.nonce)

    async def accept(self, call: Call) -> bytes:
        """Add the calling datacenter, and respond with this one's view of the federation. Raises Refused."""
        request = decode(call.body, LinkJoin)
        token = self._token(request.token)
        digest = hashlib.sha256(request.offer).hexdigest()
        if not token.verify_host_proof(self._local.certificate_hash(), LINK_JOIN, digest, request.proof):
            raise Refused("the join token is invalid", http_status=403)
        offer = decode(request.offer, JoinOffer)
        if self._needs_certificate(token):
            name = offer.side.membership.own.name
            await self._local.admission.check_datacenter(name, request.signature, request.signed_part)
        self._require_valid_certificate()
        await self._require_leader()
        own = await self._add(offer.side, offer.choices)
        if own.shares_acls and offer.side.shares_acls:
            await self._role.share()
        return encode(own)

    async def _add(self, other: JoinSide, choices: JoinChoices | None, *, is_settled: bool = False) -> JoinSide:
        """Store the link. Return this side as it was before, so that the other one checks the same two views."""
        for _ in range(WRITE_ATTEMPTS):
            own = await self._side()
            if await self._try_add(own, other, choices, is_settled):
                return own
        name = other.membership.own.name
        raise Refused(f"the link to {name} was changed concurrently: try again", http_status=409)

    async def _try_add(self, own: JoinSide, other: JoinSide, choices: JoinChoices | None, is_settled: bool) -> bool:
        """Apply the operator's choices first, because the other side's view arrives as soon as the link is stored.

        Return False if a row was changed concurrently.
        """
        local = self._local
        rows = dict(self._local.rows())
        link = after_join(own.membership.own, rows, other.membership, explicit=choices is not None)
        if not is_settled:
            rejoin.check_choices(own, other, choices)
        if choices is not None and rejoin.must_outrank(own, other, choices):
            await self._role.outrank(other.primary)
        readmitted = [] if choices is None else rejoin.readmitted(own.membership, other.membership)
        self._links.forget_removal(link.key)
        for row in (*readmitted, link):
            if not await local.write(row, rows.get(row.key)):
                return False
        if (old := rows.get(link.key)) is None or old.removed:
            log.warning("federation: now federated with datacenter %s", link.name)
        return True

    # -- the joining side ------------------------------------------------------------------------------------------

    async def join_now(self, request: JoinWan) -> str:
        """Join because an operator asks for it. As in Consul, the address may be that of a local server."""
        try:
            return await self.join(request.address, request.token, JoinChoices(request.readmit, request.primary))
        except PkiError as error:
            raise Refused(str(error), http_status=403) from None
        except (Unreachable, TimedOut) as error:  # clients would take these for an outage of the local servers
            raise Refused(str(error), http_status=500) from None
        except Refused as error:
            if error.reason != SAME_CLUSTER:
                raise
            return self._local.config.datacenter

    async def join(self, address: str, token_text: str = "", choices: JoinChoices | None = None) -> str:
        """Federate with the datacenter of the server at ``HOST[:PORT]``; return its name. Raises NodeError."""
        self._require_enabled()
        node = self._local.node
        host, port = split_host_port(address, node.wan_port or WAN_PORT)
        if not (host and 0 < port < 65536) or (":" in host and not is_ip(host)):
            raise Refused(f"{address[:300]!r} is not an address: use HOST or HOST:PORT")
        token = self._own_token(host, token_text)
        self._require_valid_certificate()
        await self._require_leader()  # otherwise only the other side would store the link
        # A server without federation settings does not open the WAN port, but accepts joins on its RPC port.
        ports = (port, node.rpc_port, RPC_PORT) if port in (WAN_PORT, node.wan_port) else (port,)
        failures: list[NodeError] = []
        for candidate in dict.fromkeys(ports):
            try:
                return await self._join_at((host, candidate), token, choices)
            except (Unreachable, Refused) as error:
                if isinstance(error, Refused) and (error.reason != SAME_CLUSTER or not failures):
                    raise
                failures.append(error)
        raise failures[0]

    def _own_token(self, host: str, text: str) -> JoinToken:
        if text:
            token = parse_token(text)
            if token.role != DATACENTER:
                raise _wrong_role(token)
            return token
        if not self._key or (self._key == LOOPBACK_KEY and not (is_loopback(host) or trusts_network())):
            raise Refused(NEEDS_KEY)
        self._require_usable_key()
        return create_token(self._key, DATACENTER, int(time.time()) + TOKEN_TTL_S, shared=True)

    async def _join_at(self, address: tuple[str, int], token: JoinToken, choices: JoinChoices | None) -> str:
        async with authenticated_connection(address, token, LINK_HELLO, CONNECT_TIMEOUT_S) as server:
            other = await self._exchange_sides(server, token, choices)
        # The other end has stored the link. If this side has changed since its offer, an operator can repeat the
        # join with new choices, but a rejected automatic join would leave that link down.
        own = await self._add(other, choices, is_settled=choices is None)
        if own.shares_acls and other.shares_acls:
            if choices is not None:  # both sides may be joining automatically
                await self._role.follow_if_new(other.primary)
            await self._role.share()
        return other.membership.own.name

    async def _exchange_sides(
        self, server: AuthenticatedServer, token: JoinToken, choices: JoinChoices | None
    ) -> JoinSide:
        """Send this side, and return the other. Only the response has the name that its certificate must have."""
        admission = self._local.admission
        signed = await server_signature(server, token.public_part) if self._needs_certificate(token) else None
        if signed is not None and not signed[0]:  # before the other side stores a link that cannot work
            await admission.check_datacenter("", *signed)
        offer = encode(JoinOffer(_names_only(await self._side()), choices))
        proof = token.host_proof(server.certificate_hash, LINK_JOIN, hashlib.sha256(offer).hexdigest())
        request = LinkJoin(token.public_part, offer, proof)
        if token.shared:
            with suppress(PkiError):  # the other side may not need it
                request = replace(request, signature=await admission.sign(request.signed_part))
        other = decode(await server.connection.call(LINK_JOIN, encode(request), TIMEOUT_S), JoinSide)
        if signed is not None:
            await admission.check_datacenter(other.membership.own.name, *signed)
        return other

    def on_links_changed(self) -> None:
        """Retry at once when the first link appears or the last one disappears, so that `retry_error` is current."""
        if self._had_links != (has_links := self._local.has_links()):
            self._had_links = has_links
            self._retry_now.set()

    def retry_error(self) -> str:
        """Return why `retry_join` is failing; empty if it has produced a link, or if no link is expected.

        No link is expected after an operator has promoted this datacenter, or has removed all the others from here.
        Without links, the result does not depend on whether this server has restarted.
        """
        local = self._local
        name = self._local.config.datacenter
        if local.has_links():
            return "" if self._has_joined else self._retry_error
        state = replication_state(local.store())
        is_promoted = state is not None and state.primary.epoch > 0 and state.primary.datacenter == name.lower()
        has_removed_others = bool(local.rows()) and not self._was_removed
        return "" if is_promoted or has_removed_others else self._retry_error

    async def retry_join(self, all_links_up: Callable[[], bool]) -> None:
        """Join the configured addresses. Rejoin while a link is down or missing."""
        settings = self._local.config.federation
        loop = asyncio.get_running_loop()
        addresses = JoinAddresses(settings.retry_join, settings.retry_interval_s)
        started_at = loop.time()
        reported = ""
        backoff = Backoff(RETRY_S_MIN, settings.retry_interval_s, factor=1.5, jitter=0.0)
        for _ in rounds():
            self._retry_now.clear()
            if not self._has_joined or not all_links_up():
                candidates = await addresses.resolve()
                succeeded, problems = await self._join_all(candidates)
                self._has_joined |= succeeded
                if problems and problems != reported:
                    outcome = "skipped some join addresses" if succeeded else "cannot join yet, and will keep trying"
                    log.warning("federation: %s: %s", outcome, problems)
                reported = problems
                if succeeded:
                    self._retry_error = ""
                elif candidates:
                    self._retry_error = problems
                else:
                    self._retry_error = NO_ADDRESS
            is_overdue = 0 < settings.retry_max * settings.retry_interval_s < loop.time() - started_at
            if is_overdue and not self._has_joined:
                log.error("federation: giving up after %d attempts to join: %s", settings.retry_max, reported)
                if self._retry_error:
                    self._retry_error += " (retry_max_wan was reached: restart this server to try again)"
                return
            await wait_for_event(self._retry_now, settings.retry_interval_s if self._has_joined else backoff.next_s())

    async def _join_all(self, addresses: Sequence[str]) -> tuple[bool, str]:
        """Return whether any address was joined, and the errors of the others."""

        async def attempt(address: str) -> NodeError | None:
            try:
                await self.join(address)
            except NodeError as error:
                return error
            return None

        outcomes = await asyncio.gather(*map(attempt, addresses))
        errors = {address: error for address, error in zip(addresses, outcomes, strict=True) if error is not None}
        self._was_removed = any(error.reason == REMOVED for error in errors.values())
        # Links outlast `lictor secure` and the certificates, and so do the addresses in the configuration.
        expected = (SAME_CLUSTER, SECURED) if self._local.has_links() else (SAME_CLUSTER,)
        problems = (f"{address}: {error}" for address, error in errors.items() if error.reason not in expected)
        return None in outcomes, "; ".join(problems)


def _names_only(side: JoinSide) -> JoinSide:
    """Omit the servers and CAs of the linked datacenters, to save space."""
    links = tuple(replace(link, servers=(), node_ca="") for link in side.membership.links)
    return replace(side, membership=Membership(side.membership.own, links))


def _wrong_role(token: JoinToken) -> Refused:
    return Refused(
        f"this join token is for a {token.role}: create one with `lictor join-token create -role datacenter`",
        http_status=403,
    )
