"""The gRPC protocol, ``envoy.service.auth.v3.Authorization``.

The field numbers are those of Envoy's ``external_auth.proto`` and ``attribute_context.proto``.

Unlike in Envoy, a request header with ``append = true`` is added even if the request lacks it. The server's ``host``
header is ignored and its ``:path`` is an error, because intentions have authorized the original ones.
"""

import random
import re
import time

from proxy.external_authz.check import Action, Allowed, Check, Denied, joined
from proxy.external_authz.protobuf import Message, encode
from proxy.message.head import RequestView
from proxy.message.headers import Field, headers_of
from proxy.router.subrequest import Subrequest, SubrequestFailed
from raftstate.model.proxy.external_authz import ExternalAuthz
from raftstate.model.values.grpc import status_name

_METHOD = b"/envoy.service.auth.v3.Authorization/Check"
_PREFIX_BYTES = 5
_HEADER_NAME = re.compile(rb"[!#$%&'*+.^_`|~0-9a-z-]+")
_CONTROL = re.compile(rb"[\x00-\x08\x0a-\x1f\x7f]")


class GrpcService:
    """Encodes the checks for one server, and decodes its decisions."""

    def __init__(self, settings: ExternalAuthz) -> None:
        self._fields = [
            (b"host", settings.authority.encode()),
            (b"content-type", b"application/grpc"),
            (b"grpc-timeout", b"%dm" % round(settings.timeout_s * 1000)),
            *((name.encode(), value.encode()) for name, value in settings.added_headers),
        ]

    def request(self, check: Check) -> tuple[RequestView, bytes]:
        """Return the head and the body of the request to the server."""
        body = _framed(_check_request(check))
        headers = headers_of([*self._fields, (b"content-length", b"%d" % len(body))])
        return RequestView(b"POST", _METHOD, headers), body

    def decision(self, response: Subrequest) -> Allowed | Denied:
        """Return what the server has decided. Raises :class:`SubrequestFailed`."""
        status = dict(response.fields + response.trailers).get(b"grpc-status")
        if response.status != 200 or status is None:
            raise SubrequestFailed(f"it responded with HTTP status {response.status}, and not with gRPC")
        if status != b"0":
            raise SubrequestFailed(f"it responded with gRPC status {status_name(status[:8].decode('latin-1'))}")
        message = bytes(response.body[_PREFIX_BYTES:])
        if _framed(message) != response.body:
            raise SubrequestFailed("its response is not one uncompressed message")
        try:
            return _decision(Message(message))
        except ValueError as error:
            raise SubrequestFailed(f"its response is malformed: {error}") from None


def _framed(message: bytes) -> bytes:
    return b"\0" + len(message).to_bytes(4) + message


def _check_request(check: Check) -> bytes:
    client = check.exchange.client
    _, client_port = client.peer or ("", 0)
    source = _peer(client.address, client_port, check.source_uri)
    destination = _peer(check.destination.public_address, check.destination.public_port, check.destination_uri)
    seconds, nanos = divmod(time.time_ns(), 10**9)
    timestamp = encode(1, seconds) + encode(2, nanos)
    request = encode(1, timestamp) + encode(2, _http_request(check))
    attributes = encode(1, source) + encode(2, destination) + encode(4, request)
    return encode(1, attributes)


def _peer(host: str, port: int, principal: str) -> bytes:
    socket_address = encode(2, host.encode()) + encode(3, port)
    address = encode(1, socket_address)
    return encode(1, address) + encode(4, principal.encode())


def _http_request(check: Check) -> bytes:
    exchange = check.exchange
    headers = joined(check.headers)
    host = headers.pop(b"host", b"")
    scheme = b"https" if check.source_uri else b"http"
    headers |= {b":authority": host, b":method": exchange.method, b":path": exchange.target, b":scheme": scheme}
    protocol = b"HTTP/2" if exchange.version == "h2" else b"HTTP/1.1"
    request_id = b"%d" % random.getrandbits(64)
    texts = {1: request_id, 2: exchange.method, 4: exchange.target, 5: host, 6: scheme, 10: protocol}
    fields = [encode(number, _utf8(text)) for number, text in texts.items()]
    for name, value in headers.items():
        fields.append(encode(3, encode(1, name) + encode(2, _utf8(value))))
    return b"".join(fields)


def _utf8(text: bytes) -> bytes:
    """Return valid UTF-8, without which the server cannot decode the message."""
    return text.decode(errors="replace").encode()


def _decision(response: Message) -> Allowed | Denied:
    has_error_response = response.has(5)
    if has_error_response:
        raise SubrequestFailed("it reported an error")
    status_code = response.message(1).integer(1)
    return _denied(response.message(2)) if status_code else _allowed(response.message(3))


def _denied(denied_response: Message) -> Denied:
    status = denied_response.message(1).integer(1)
    headers = [_header(option) for option in denied_response.messages(2)]
    return Denied(status if 200 <= status < 600 else 403, headers, denied_response.string(3))


def _allowed(ok_response: Message) -> Allowed:
    allowed = Allowed(
        removed_headers=ok_response.strings(5),
        response_headers=[(_action(option), _header(option)) for option in ok_response.messages(6)],
        set_parameters=[(item.string(1), item.string(2)) for item in ok_response.messages(7)],
        removed_parameters=ok_response.strings(8),
    )
    for option in ok_response.messages(2):
        appends = option.message(2).integer(1)
        headers = allowed.extended_headers if appends else allowed.set_headers
        headers.append(_header(option))
    return allowed


def _action(option: Message) -> Action:
    has_append_field = option.has(2)
    if has_append_field:
        return Action.APPEND if option.message(2).integer(1) else Action.OVERWRITE_OR_ADD
    return Action(option.integer(3))


def _header(option: Message) -> Field:
    header = option.message(1)
    name = header.string(1).lower()
    value = header.string(2) or header.string(3)
    if not _HEADER_NAME.fullmatch(name) or _CONTROL.search(value):
        raise ValueError("a header has an invalid name or value")
    return name, value.strip()
