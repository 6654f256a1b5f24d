"""Code shared by all HTTP versions: exchanges, the filter pipeline and timeouts. ``h1`` and ``h2`` are codecs.

Requests are parsed strictly, because intentions on methods, paths and headers can be enforced only if proxy and app
interpret a request alike. A malformed or ambiguous request is rejected before any of it is forwarded, and only
validated headers are forwarded. ``docs/reference/http-forwarding.md`` has the rules. Trailers are dropped where
permissions apply, because they arrive after the decision.

Permissions need an HTTP protocol. With a protocol in which the server speaks first, a sidecar would wait forever for
a request.

Codecs and filters use callbacks, because coroutines would double the cost of a request.

An HTTP/1.1 error, redirect or empty response that starts before its request is complete has ``Connection: close``,
unless an NTLM or Negotiate login may still need the connection. The upload continues. A client that half-closes
within its request, before a response has started, aborts it. After a reset, the other side loses the data that it has
not taken within 0.5 s.

If an application sends an unsolicited response, the proxy closes that connection. But if the proxy has just sent
another request on it, the proxy takes that response for the real one. RTSP and Icecast start lines are parsed as
HTTP/1.0.
"""
