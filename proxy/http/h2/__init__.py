"""The HTTP/2 codec, which also carries gRPC.

A *core* is one end of a connection without I/O: it turns bytes into events and back (RFC 9113). An *endpoint* is a
core on a channel. Requests arrive on a *downstream connection* and are forwarded on an *upstream connection*.
Connections start with prior knowledge or ALPN; an upgrade from HTTP/1.1 to ``h2c`` is not offered.

A small receive window limits a distant peer, and a large one would let every stream occupy that much memory. A
stream's window therefore starts at 128 KiB, and grows with the round-trip time while its receiver keeps up
(`window_growth`).

``docs/design/data-plane.md`` explains why this is not the ``h2`` package.

What happens after a failure depends on whether an app may have seen the request:

- The request was certainly not processed if the connection was refused, the stream got ``REFUSED_STREAM``, or a
  ``GOAWAY`` excluded it (RFC 9113, 6.8 and 8.7). The proxy retries on another instance if it still has the whole
  request, which it keeps up to 64 KiB. Otherwise, the calling app gets ``REFUSED_STREAM``.
- If an app may have received the request, the proxy retries only if the method is idempotent, or the route's retry
  policy allows it. As in Envoy, a gRPC status can cause a retry only if it is in a trailers-only response.
- If a response is interrupted, the proxy sends the status ``UNAVAILABLE`` for gRPC, and otherwise resets the stream.
"""
