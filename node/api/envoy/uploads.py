"""Delivers the response to an HTTP/1.1 upload that is rejected before its end, between two Envoys. Pure.

The destination closes such a connection with unread data, which resets it. A calling Envoy that is still writing then
never reads the response. Envoy can delay the close, but only for a whole filter chain, where the same timeout cuts
off slow readers of downloads and upgraded connections. So uploads get their own connections, which the caller marks
by ALPN, and each filter chain has a copy for them.

Built-in proxies do not use these copies, although a reset can cut their rejections too. Envoy also closes after a
successful response that began during the upload, and the timeout would drop its end for a slow reader. Reading ahead
only raises the size at which that happens. Without the timeout, such a response arrives whole.

If a built-in proxy calls, and the upload is unfinished when the response ends, Envoy resets the connection at once,
and what it has not transmitted is lost. During an upload of 50 MB, responses of 60 KB always arrived over loopback,
but only those of 3 KB at 100 Mbit/s. Between two Envoys, the close waits 1 s, which is enough for a caller that reads
quickly.

In HTTP/2, Envoy resets the stream once it has the whole response, and drops what flow control still holds back. So a
response can be cut if it fills the receiver's window, even if the application reads quickly. That window is 65,535
bytes unless the application raises it, and 128 KiB for a calling built-in proxy.
"""

from node.api.envoy.connection_auth import HAS_CONNECTION_AUTH
from node.api.envoy.types import EnvoyConfig, header_matches, state_filter

ALPN = "lictor-upload"
"""It is offered, but never negotiated."""
CLOSE_DELAY = "1s"

_IS_STREAMED = [header_matches(":method", "POST|PUT|PATCH"), {"not_matcher": header_matches("content-length", ".+")}]
_MAY_BE_LARGE = [header_matches("content-length", ".{5,}"), {"and_matcher": {"predicate": _IS_STREAMED}}]
_IS_GRPC = header_matches("content-type", r"application/grpc(\+.*)?")
_IS_UPLOAD = [
    {"or_matcher": {"predicate": _MAY_BE_LARGE}},
    {"not_matcher": _IS_GRPC},  # saves the cost of the expression below
    {"not_matcher": header_matches("upgrade", ".+")},
    {"not_matcher": HAS_CONNECTION_AUTH},  # all steps of such a login must use one connection
]
_PROTOCOLS = f"%CEL(request.protocol == 'HTTP/2' ? '' : '{ALPN},http/1.1')%"
CALLER_FILTER = state_filter(
    "uploads",
    {"and_matcher": {"predicate": _IS_UPLOAD}},
    {
        "object_key": "envoy.network.application_protocols",
        "format_string": {"text_format_source": {"inline_string": _PROTOCOLS}, "omit_empty_values": True},
        "skip_if_empty": True,
    },
)


def chains_for(chains: list[EnvoyConfig]) -> list[EnvoyConfig]:
    """Return the copies of those filter chains of a mesh listener that serve HTTP."""
    copies = []
    for chain in chains:
        filters = [_with_delayed_close(item) for item in chain["filters"]]
        if filters != chain["filters"]:
            match = chain.get("filter_chain_match", {}) | {"application_protocols": [ALPN]}
            copies.append(
                chain | {"name": f"uploads of {chain['name']}", "filter_chain_match": match, "filters": filters}
            )
    return copies


def _with_delayed_close(network_filter: EnvoyConfig) -> EnvoyConfig:
    manager = network_filter.get("typed_config", {})
    if manager.get("delayed_close_timeout") != "0s":
        return network_filter
    options = dict(manager["common_http_protocol_options"])
    options.pop("max_connection_duration", None)  # closing after an ordinary response could cut it off
    changes = {"delayed_close_timeout": CLOSE_DELAY, "common_http_protocol_options": options}
    return network_filter | {"typed_config": manager | changes}
