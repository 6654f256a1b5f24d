"""The HTTP/2 codec, which also carries gRPC.

A *core* is one end of a connection without I/O: it turns bytes into events and back (RFC 9113). An *endpoint* is a
core on a channel. Requests arrive on a *downstream connection* and are forwarded on an *upstream connection*.
Connections start with prior knowledge or ALPN; an upgrade from HTTP/1.1 to ``h2c`` is not offered.

A small receive window limits a distant peer, and a large one would let every stream occupy that much memory. A
stream's window therefore starts at 128 KiB, and grows with the round-trip time while its receiver keeps up
(`window_growth`).

``docs/design/data-plane.md`` explains why this is not the ``h2`` package, and when a stream is retried.
"""
