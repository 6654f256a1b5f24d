"""Code shared by all HTTP versions: exchanges, the filter pipeline and timeouts. ``h1`` and ``h2`` are codecs.

Requests are parsed strictly, because intentions on methods, paths and headers can be enforced only if proxy and app
interpret a request alike. A malformed or ambiguous request is rejected before any of it is forwarded, and only
validated headers are forwarded. ``docs/reference/http-forwarding.md`` has the rules. Trailers are dropped where
permissions apply, because they arrive after the decision.

Permissions need an HTTP protocol. With a protocol in which the server speaks first, a sidecar would wait forever for
a request.

Codecs and filters use callbacks, because coroutines would double the cost of a request.
"""
