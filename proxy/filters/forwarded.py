"""Requests from outside of the mesh: what a gateway checks and rewrites before it routes them.

Apps behind a gateway may trust what it says of a client, so what clients say themselves in such fields is removed. A
path is routed and sent on in its normal form (:func:`proxy.authz.request.normal_path`): route, permission and app
read the same one.

Sources: RFC 9110 (7.2 Host, 7.4 and 15.5.20 misdirected requests), RFC 9113 (9.1.2).
"""

from __future__ import annotations

import re
from typing import Any, Final

from proxy.authz.request import AmbiguousPath, normal_path
from proxy.http.errors import BadRequest
from proxy.http.h1.head import Field
from proxy.http.options import LIMITED
from proxy.http.replies import FOR_OUTSIDERS
from proxy.identity.ingress_tls import PublicTlsObject
from proxy.limits.fair_shares import client_of
from proxy.logs.limited_log import BurstLog
from proxy.mux.peername import source_address
from proxy.net.channel import Channel
from proxy.net.socket_channel import SocketChannel
from proxy.net.trusted import TrustedProxies, plain_address

_PLAIN: Final = re.compile(rb"(?:/[A-Za-z0-9_~\-][A-Za-z0-9._~\-]*)+/?(?:\?.*)?|/(?:\?.*)?", re.DOTALL)
"""Targets whose path is certainly in normal form, as nearly all are."""
_HOST: Final = re.compile(rb"(?:[A-Za-z0-9_](?:[A-Za-z0-9._-]*)|\[[0-9A-Fa-f:.]+\])(?::[0-9]{1,5})?")
_CLAIMS: Final = frozenset(
    (
        b"forwarded", b"x-real-ip", b"x-client-ip", b"x-cluster-client-ip", b"true-client-ip", b"cf-connecting-ip",
        b"fastly-client-ip", b"x-original-url", b"x-original-uri", b"x-original-host", b"x-original-method",
        b"x-rewrite-url", b"x-http-method-override", b"remote-user", b"client-cert", b"client-cert-chain", b"proxy",
    )
)  # fmt: skip
_CLAIMS_BEGIN: Final = (
    b"x-forwarded-", b"x-envoy-", b"x-remote-", b"x-auth-request-", b"x-webauth-", b"x-authenticated-", b"x-ssl-",
    b"ssl-client-", b"x-client-cert",
)  # fmt: skip
_known: Final[dict[bytes, bool]] = {}
"""Whether a field is a claim, by its name. Bounded."""
_KNOWN_MAX: Final = 4096
_KNOWN_BYTES_MAX: Final = 64
TOO_MANY: Final = "too many of your requests are under way"


def is_claim(name: bytes) -> bool:
    """Whether apps may take a field for a proxy's word on the client or the request. ``name`` is in lower case;
    gateways to CGI-like apps read ``_`` as ``-``."""
    known = _known.get(name)
    if known is None:
        plain = name.replace(b"_", b"-")
        known = plain in _CLAIMS or plain.startswith(_CLAIMS_BEGIN)
        if len(_known) < _KNOWN_MAX and len(name) <= _KNOWN_BYTES_MAX:
            _known[name] = known
    return known


def public_target(target: bytes) -> bytes:
    """Return a request's target with its path in normal form. Raises :class:`BadRequest`."""
    if target == b"*":
        return target
    if _PLAIN.fullmatch(target):
        return target
    path, mark, query = target.partition(b"?")
    try:
        normal = normal_path(path.decode("latin-1"))[1].encode("latin-1")
    except AmbiguousPath as error:
        raise BadRequest(400, str(error)) from None
    return normal + mark + query


def told_outside(status: int, error: str, origin: str, log: BurstLog) -> str:
    """Return the text of a reply as clients outside get it. What they are not told of a 503 is logged."""
    if origin == LIMITED:
        return "too many requests are under way"
    if origin in ("malformed", "overloaded") or status not in FOR_OUTSIDERS:
        return error
    if status == 503:
        log.warning(f"a request from outside was answered 503: {error}")
    return FOR_OUTSIDERS[status]


class Outsider:
    """What is known of the client of one connection; behind a load balancer, of that of its newest request."""

    def __init__(self, channel: Channel, trusted: TrustedProxies) -> None:
        transport: Any = channel.transport if isinstance(channel, SocketChannel) else None
        self._peer = plain_address(source_address(channel))
        self._trusted: TrustedProxies | None = trusted if self._peer in trusted else None
        """Set for a load balancer, whose word on its clients counts."""
        tls = transport.get_extra_info("ssl_object") if transport is not None else None
        self._tls: PublicTlsObject | None = tls if isinstance(tls, PublicTlsObject) else None
        self._scheme = b"http" if tls is None else b"https"
        self._shown: list[Field] = self._tls.client_fields() if self._tls is not None else []
        self._know(self._peer, self._scheme)
        self._known: list[Field] | None = None
        """The received fields that were checked last: equal heads share theirs."""
        self.host = b""
        """The host that the newest request asks for."""
        self.made_fields: list[Field] = []
        """Its fields as they are sent on."""
        self.made_lines: list[bytes] = []
        """The same as lines, for HTTP/1.1."""

    def _know(self, address: str, scheme: bytes) -> None:
        self.address = address
        self.client = client_of(address)
        """By whom its requests are counted."""
        self.scheme = scheme
        self._fields: list[Field] = [(b"x-forwarded-for", address.encode()), (b"x-forwarded-proto", scheme)]
        self._fields += self._shown
        self._lines = [name + b": " + value for name, value in self._fields]

    def ask(self, received: list[Field]) -> None:
        """Take a request's fields: a load balancer says there for whom it is."""
        trusted = self._trusted
        if trusted is None:
            return
        said, scheme = [], self._scheme
        fields: list[Any] = received  # as below
        for field in fields:
            if field[0] == b"x-forwarded-for":
                said.append(field[1])
            elif field[0] == b"x-forwarded-proto" and field[1] in (b"http", b"https"):
                scheme = field[1]
        self._know(trusted.client(said, self._peer), scheme)

    def take(self, received: list[Field], lines: list[bytes]) -> None:
        """Take the head of a request of HTTP/1.1. Raises :class:`BadRequest`."""
        if received is self._known:
            return
        self._known = None
        self.ask(received)
        self.host = b""
        for name, value in received:
            if name == b"host":
                self.host = value
                break
        self.check_host(self.host)
        self.made_fields = self.fields(received, self.host)
        self.made_lines = self.lines(received, lines, self.host)
        self._known = received

    def check_host(self, host: bytes) -> None:
        """Raise :class:`BadRequest` for a host that is malformed, or to which another certificate belongs than the
        client was shown."""
        if not _HOST.fullmatch(host):
            raise BadRequest(400, "the request's host is malformed")
        tls = self._tls
        if tls is not None and self._trusted is None and not tls.answers_for(host.decode("latin-1")):
            raise BadRequest(421, "this connection was made for another host")

    def fields(self, received: list[Field], host: bytes) -> list[Field]:
        """Return a request's fields without the client's claims, and with what is known."""
        fields: list[Any] = received  # typed as tuples, the compiled loop would copy each of them
        kept: list[Any] = [field for field in fields if not is_claim(field[0])]
        kept += self._fields
        kept.append((b"x-forwarded-host", host))
        return kept

    def lines(self, received: list[Field], lines: list[bytes], host: bytes) -> list[bytes]:
        """Return the lines of :meth:`fields`."""
        kept = [lines[at] for at in range(len(lines)) if not is_claim(received[at][0])]
        kept += self._lines
        kept.append(b"x-forwarded-host: " + host)
        return kept
