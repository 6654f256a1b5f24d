"""A server's optional port for peers, which is Consul's ``ports.grpc_tls``.

It accepts peering tokens and peering links, and nothing else. If xDS over TLS has the same port
number, other connections to the xDS addresses are handed to it.

A server publishes the port in the metadata of its ``consul`` service once it is open, so that every server can
advertise it.
"""

import asyncio
import logging
import socket
from collections.abc import Callable

from node.backend.protocol.wire import PEERING_EXCHANGE
from node.backend.rpc.listener import JoinEndpoint, LinkEndpoint, Listener
from node.backend.rpc.methods import Methods
from node.config.settings import ANY_ADDRESS, NodeConfig
from node.multicluster.links.local_cluster import LocalCluster
from node.security.tls.contexts import ALPN_JOIN, PEERING_ORIGIN, link_origin
from proxy.logs.limited_log import BurstLog

log = logging.getLogger("lictor.peering")


def listen_address(node: NodeConfig, is_local: Callable[[str], bool]) -> str:
    """Return the address on which to open the peering port; empty if peers could not reach it there."""
    address = node.peering_address or node.bind_address
    advertised = node.advertise_address_wan or node.advertise_address
    # Where a peer's connection arrives. An advertised address that is not local is translated (NAT).
    arrival = next(filter(is_local, (advertised, node.advertise_address)), node.bind_address)
    return address if _covers(address, arrival) else ""


def _covers(listening: str, address: str) -> bool:
    """Whether a socket that is bound to ``listening`` accepts connections to ``address``."""
    listening = _numeric(listening)
    address = _numeric(address)
    is_same_family = (":" in listening) == (":" in address)
    return listening == address or (listening in ANY_ADDRESS and is_same_family)


def _numeric(host: str) -> str:
    return "127.0.0.1" if host == "localhost" else host


def _is_local(address: str) -> bool:
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
            probe.bind((address, 0))
    except OSError:
        return False
    return True


class PeeringPort:
    """The listener on the peering port."""

    def __init__(self, local: LocalCluster, link_endpoint: Callable[[str], LinkEndpoint]) -> None:
        self._local = local
        self._link_endpoint = link_endpoint
        self._listener: Listener | None = None
        self._address = ""
        self._xds: dict[str, Callable[[socket.socket], None]] = {}
        self._rejection_log = BurstLog(log)

    @property
    def number(self) -> int:
        """The port; 0 unless it is open."""
        return 0 if self._listener is None else self._local.node.peering_port

    async def open(self, joining: JoinEndpoint) -> None:
        """Listen, if a port is configured. If that fails, peers keep using the RPC port."""
        config = self._local.config
        node = self._local.node
        if not (node.peering_port and config.peering_enabled):
            return
        if not (address := await asyncio.to_thread(listen_address, node, _is_local)):
            log.info(
                "peering: peers use the RPC port, because port %d would not be open on this server's advertised "
                "address; to change that, set peering_address (addresses.grpc_tls)",
                node.peering_port,
            )
            return
        listener = Listener(
            joining.context,  # not used: `_divert` takes the connections of this cluster's nodes
            config.datacenter,
            Methods(),
            limits=config.limits,
            joining=_tokens_only(joining),
            link_endpoint=self._link_endpoint,
            divert=self._divert,
        )
        try:
            await listener.start(address, node.peering_port)
        except OSError as error:
            log.warning("peering: peers must use the RPC port, because the peering port is not open: %s", error)
        else:
            self._listener = listener
            self._address = address

    def share_with_xds(self, address: str, accept: Callable[[socket.socket], None]) -> bool:
        """Hand the xDS connections to an address to ``accept`` if this port occupies it; return whether it does."""
        occupies = self.number == self._local.node.grpc_tls_port and _covers(self._address, address)
        if is_shared := bool(self.number) and occupies:
            self._xds[address] = accept
        return is_shared

    def _divert(self, sock: socket.socket, address: str, protocols: tuple[str, ...]) -> bool:
        """Take every connection that is not a peer's."""
        if ALPN_JOIN in protocols or link_origin(protocols).startswith(PEERING_ORIGIN):  # tokens use the join ALPN
            return False
        if xds := next((accept for at, accept in self._xds.items() if _covers(at, sock.getsockname()[0])), None):
            xds(sock)
        else:
            sock.close()
            self._rejection_log.warning(
                f"peering: rejected a connection from {address}: this port accepts only peered Lictor clusters"
            )
        return True

    def use_certificate(self, joining: JoinEndpoint) -> None:
        """Use a renewed certificate for new connections."""
        if self._listener is not None:
            self._listener.joining = _tokens_only(joining)

    async def close(self) -> None:
        """Stop listening."""
        if (listener := self._listener) is not None:
            self._listener = None
            await listener.close()


def _tokens_only(joining: JoinEndpoint) -> JoinEndpoint:
    methods = Methods()
    methods.add(PEERING_EXCHANGE, joining.methods.unary[PEERING_EXCHANGE])
    return JoinEndpoint(joining.context, methods)
