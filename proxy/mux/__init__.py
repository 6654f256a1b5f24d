"""Many app connections as streams over one TLS session between two Lictor sidecars (ALPN ``lictor-mux/5``).

frame    the unit on the wire: an 8-byte header and a payload (:mod:`proxy.mux.frames`)
stream   one app connection: opened by the dialing side, accepted or refused by the other, half-closed by each side
credit   how many bytes a side may still send on a stream (:mod:`proxy.mux.flow`)
core     a session's logic without I/O (:mod:`proxy.mux.core`)
session  the core on an asyncio transport (:mod:`proxy.mux.session`)
stall    a session gets no response to what it has sent (:mod:`proxy.mux.watchdog`)
path     the network between the two sides, as the session's statistics show it (:mod:`proxy.mux.path`)

The framing follows the published yamux specification in spirit (stream windows, half-close, go-away, ping) and
adds accept and refuse, so that a stream that was not admitted can be tried on another instance.

A sidecar that refuses or resets a stream sends a code and a message. If an intention or an injected fault is the
reason, it also sends a *cause*, such as ``exact-intention``. The caller's proxy reports that cause, so a diagnosis
needs neither the message nor a report from the destination's cluster.

Streams also share system calls. The frames of all streams that have data at one moment are sent in one TLS record,
with one write.
"""

ALPN = "lictor-mux/5"
"""A peer that does not offer it gets one plain mTLS connection for each call, as Envoy does."""
