"""Creating and deleting peerings: generating a token, using it, and accepting the cluster that uses it.

The dialing side verifies the other side's servers with the CAs in the token, and only then sends the secret.
"""

import asyncio
import hmac
import logging
import secrets
import ssl
import time
import uuid

from msgspec.structs import replace

from node.backend.protocol.peering_rpcs import (
    TOKEN_TTL_S_MAX,
    Establish,
    GeneratedToken,
    GenerateToken,
    RemovePeering,
)
from node.backend.protocol.wire import PEERING_EXCHANGE, decode, encode
from node.backend.rpc.client import Handshake
from node.backend.rpc.methods import Call
from node.errors import BadRequest, NodeError, PkiError, Refused, Unreachable
from node.multicluster.peering.connections import ImportConnection, dial_peer
from node.multicluster.peering.messages import Accepted, Exchange, printable
from node.multicluster.peering.own_cluster import OwnCluster
from node.multicluster.peering.token import PeeringToken, create_token, hash_secret, parse_token
from node.security.tls.contexts import ALPN_JOIN
from raftstate.model.rows.mesh_gateway import HostPort, cluster_label
from raftstate.model.rows.peering import (
    PENDING,
    TERMINATED,
    PeerDescription,
    Peering,
    description_problem,
    is_peering_id,
    peering_problem,
)
from raftstate.model.values.clusters import peer_of
from raftstate.model.values.times import format_time
from raftstate.model.wire import from_fields_of
from raftstate.state import certificate_authority as ca
from raftstate.state.commands import DeletePeering
from raftstate.state.linked_trust import trusted_rows
from raftstate.state.peering_routes import link_gateways, peers_through_gateways
from raftstate.state.peerings import trust_domain_conflict

log = logging.getLogger("lictor.peering")

EXCHANGE_TIMEOUT_S = 10.0
TOTAL_TIMEOUT_S = 20.0
CA_WAIT_S = 5.0

# How long to wait for a mesh gateway to get the route to a new peer.
ROUTE_ATTEMPTS = 3
ROUTE_RETRY_S = 0.3

_ADVICE = "generate a new one with `lictor peering generate-token`"


class Establishing:
    """The handlers of the RPCs that create and delete peerings."""

    def __init__(self, own: OwnCluster) -> None:
        self._own = own

    async def _row_for(self, name: str, meta: dict[str, str], *, dials: bool) -> tuple[Peering, Peering | None]:
        """Return the row to continue with, and the stored one. A terminated peering starts again with a new ID."""
        if not self._own.local.config.peering_enabled:
            raise Refused(
                "peering must be enabled to use this endpoint: set peering.enabled (cluster.peering_enabled)"
            )
        new = Peering(name, str(uuid.uuid4()), PENDING, dials, meta)
        if problem := peering_problem(new):
            raise BadRequest(problem)
        backend = self._own.local.backend
        roots = await backend.query("connect.roots", mode="stale")
        if not roots.raw.trust_domain:  # the cluster has just been bootstrapped
            await backend.wait_for_change("connect.roots", {}, roots.index, CA_WAIT_S)
        old = (await self._own.current_rows()).get(name)
        if old is None or old.state == TERMINATED:
            return new, old
        if old.dials != dials:
            side = "the other cluster" if old.dials else "this cluster"
            raise Refused(
                f"the peering {name} exists, and {side} generates its tokens: use another name, or delete it first",
                http_status=409,
            )
        return replace(old, meta=meta), old

    def _conflict(self, name: str, peer: PeerDescription) -> str:
        """Return why a cluster cannot be a peer, or an empty string.

        As in Consul, it may have this cluster's trust domain if its datacenter differs. Its mesh identities are then
        not trusted.
        """
        store = self._own.local.store()
        trust_domain = peer.trust_domain
        own = ca.roots(store).value.trust_domain, self._own.local.config.datacenter
        if cluster_label(*own) == cluster_label(trust_domain, peer.datacenter):
            return f"a cluster cannot peer with itself: both sides are {own[1]} in the trust domain {trust_domain}"
        for row in trusted_rows(store):
            if not peer_of(row.cluster) and row.trust_domain.lower() == trust_domain.lower():
                return f"the two clusters are federated (trust domain {trust_domain}), and cannot also be peers"
        return trust_domain_conflict(store, name, trust_domain)

    async def _write(self, row: Peering, old: Peering | None) -> None:
        if not await self._own.write(row, old):
            raise Refused(f"the peering {row.name} was changed concurrently: try again", http_status=409)

    async def generate_token(self, request: GenerateToken) -> GeneratedToken:
        """Return a token, which replaces any earlier one. An established peering keeps working. Raises NodeError."""
        if not 1 <= request.ttl_s <= TOKEN_TTL_S_MAX:
            raise BadRequest("the lifetime of a peering token must be between 1s and 720h")
        if not (self._own.local.config.federation.dialable or request.external_addresses):
            raise Refused(
                "this cluster cannot be dialed (federation.dialable is false): generate the token in the other "
                "cluster, and run `lictor peering establish` in this one"
            )
        row, old = await self._row_for(request.name, request.meta, dials=False)
        store = self._own.local.store()
        if peers_through_gateways(store) and not (request.external_addresses or link_gateways(store)):
            raise Refused(
                "the mesh entry sets PeerThroughMeshGateways, but no mesh gateway is registered: start one with "
                "`lictor gateway -kind mesh`"
            )
        secret = secrets.token_hex(32)
        expires_at = int(time.time() + request.ttl_s)
        row = replace(
            row,
            external_addresses=request.external_addresses,
            secret_hash=hash_secret(secret),
            secret_expires_at=expires_at,
            secret_used=False,
        )
        token = create_token(self._own.describe(row), row, self._own.addresses(), secret)
        await self._write(row, old)
        expiration = format_time(expires_at)
        return {"PeeringToken": token.text(), "ExpirationTime": expiration}

    async def establish(self, request: Establish) -> None:
        """Use a token. Nothing is kept unless the other cluster accepts it. Raises NodeError."""
        token = parse_token(request.token)
        row, old = await self._row_for(request.name, request.meta, dials=True)
        own = self._own.describe(row)
        if problem := self._conflict(row.name, token.description):
            raise Refused(problem)
        if problem := peer_problem(token.description):
            raise BadRequest(f"the peering token is invalid: {problem}")
        gateway = self._own.outgoing_gateway()
        needs_route = gateway is not None and not row.is_established
        if needs_route:  # the gateways get their route from the row
            await self._write(replace(row, remote=token.description), old)
            old = (await self._own.current_rows()).get(row.name)
        exchange = Exchange(token.peer_id, token.establishment_secret, row.id, own, self._own.incarnation)
        try:
            accepted = await _exchange(token, gateway, exchange)
        except NodeError:
            if needs_route and self._own.rows().get(row.name) == old:
                await self._own.local.backend.apply(DeletePeering(row.name))
            raise
        remote = from_fields_of(PeerDescription, accepted)
        await self._write(self._own.established(row, token.peer_id, remote, accepted.incarnation), old)
        log.warning("peering: established the peering %s with trust domain %s", row.name, remote.trust_domain)

    async def accept(self, call: Call) -> bytes:
        """Accept the cluster that sends a token's secret. The caller is not authenticated otherwise."""
        request = decode(call.body, Exchange)
        old = next((row for row in (await self._own.current_rows()).values() if row.id == request.id), None)
        if old is None or not hmac.compare_digest(old.secret_hash, hash_secret(request.secret)):
            raise Refused(f"the token has been used or replaced, or its peering was deleted: {_ADVICE}")
        if old.secret_expires_at <= time.time():
            raise Refused(f"the token has expired: {_ADVICE}")
        dialer = replace(request.dialer, addresses=())
        if old.secret_used:
            # Until the link is up, the same cluster may try again: it may have missed the response.
            if old.remote != dialer:
                raise Refused(f"the token has been used: {_ADVICE}")
        else:
            if problem := peer_problem(dialer):
                raise BadRequest(problem)
            if not is_peering_id(request.dialer_id):
                raise BadRequest("invalid peering ID")
            if problem := self._conflict(old.name, dialer):
                raise Refused(problem)
            row = self._own.established(old, request.dialer_id, dialer, request.incarnation)
            await self._write(replace(row, secret_used=True), old)
            log.warning("peering: trust domain %s used the token of the peering %s", dialer.trust_domain, old.name)
        return encode(from_fields_of(Accepted, self._own.describe(old), incarnation=self._own.incarnation))

    async def remove(self, request: RemovePeering) -> None:
        """Delete a peering. The peer need not be reachable."""
        if request.name in await self._own.current_rows():
            (await self._own.local.backend.apply(DeletePeering(request.name, int(time.time())))).unwrap()
            log.warning("peering: deleted the peering %s", request.name)


def peer_problem(description: PeerDescription) -> str:
    """Return why a peer's description is invalid or its CAs cannot be used, or an empty string."""
    if problem := description_problem(description):
        return problem
    try:
        _verifying_context(description)
    except PkiError as error:
        return str(error)
    return ""


def _verifying_context(peer: PeerDescription) -> ssl.SSLContext:
    """Return a context without a client certificate that trusts only a peer's node CAs. Raises PkiError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # `handshake` checks the names
    context.set_alpn_protocols([ALPN_JOIN])
    try:
        context.load_verify_locations(cadata=peer.node_ca)
    except ssl.SSLError, TypeError, ValueError:
        raise PkiError("the node CA is not a valid PEM certificate") from None
    return context


async def _exchange(token: PeeringToken, gateway: HostPort | None, request: Exchange) -> Accepted:
    """Send the secret to the first of the token's servers that responds; return that cluster's description."""
    expected = token.description
    failures = []
    context = _verifying_context(expected)
    deadline = asyncio.get_running_loop().time() + TOTAL_TIMEOUT_S
    for address in expected.addresses * (1 if gateway is None else ROUTE_ATTEMPTS):
        try:
            async with asyncio.timeout_at(deadline):
                await asyncio.sleep(0 if gateway is None else ROUTE_RETRY_S)
                remote = await _send(await dial_peer(expected, address, gateway, context, ALPN_JOIN), request)
        except TimeoutError:
            failures.append(f"{address} did not respond in time")
            break
        except (Refused, BadRequest) as error:
            raise Refused(f"the other cluster rejected the peering: {printable(error)}", http_status=403) from None
        except NodeError as error:
            failures.append(printable(error))
            continue
        if peer_problem(remote) or not remote.addresses or remote.trust_domain != expected.trust_domain:
            raise Refused(f"the server at {address} sent a description of its cluster that does not match the token")
        return remote
    raise Refused(
        f"cannot reach the other cluster: {'; '.join(dict.fromkeys(failures))}. This cluster's servers must be able "
        "to connect to these addresses. To use other ones, generate the token with -server-external-addresses; if "
        "the other cluster is behind NAT, generate the token in this one instead",
        http_status=502,
    )


async def _send(tls: Handshake, request: Exchange) -> Accepted:
    connection = tls.attach(ImportConnection(tls.peer))
    try:
        response = await connection.call(PEERING_EXCHANGE, encode(request), EXCHANGE_TIMEOUT_S)
    finally:
        connection.close()
    try:
        return decode(response, Accepted)
    except BadRequest as error:
        raise Unreachable(f"{tls.peer.node} sent an invalid response: {error}") from None
