"""The deliberate differences between Envoy and the built-in sidecar, in what they do with a request. Pure.

The manual's list is generated from this table, and the comparison of the two proxies excuses nothing else.
"""

from enum import Enum


class Difference(Enum):
    """A case, what the built-in sidecar does, and what Envoy does."""

    def __init__(self, case: str, built_in: str, envoy: str) -> None:
        self.case = case
        self.built_in = built_in
        self.envoy = envoy

    UNSUPPORTED_ENTRIES = (
        "`RateLimits`, `request-limits` and `request-tests`",
        "applies them",
        "does not limit rates, inject faults or mirror requests",
    )
    UPSTREAM_KEYS = (
        "`request_timeout_ms`, `try_timeout_ms` and `max_attempts` of an upstream",
        "applies them",
        "takes timeouts and retries only from routers and resolvers",
    )
    STICKY_SPLITS = ("`Sticky` in a splitter", "keeps each user on one split", "splits each request at random")
    UNUSUAL_REQUESTS = ("custom methods, `CONNECT` and `OPTIONS *`", "forwards them", "rejects them")
    UPGRADES = ("upgrades other than WebSocket, `tcp` and `SPDY/3.1`", "forwards them", "rejects them")
    DECLINED_UPGRADE = (
        "the response to an upgrade that the application declines",
        "forwards it",
        "may keep only its status",
    )
    INTERIM_RESPONSES = (
        "100, 102 and 103 responses",
        "forwards them",
        "sends the 100 itself, and drops the others",
    )
    OWN_REPLIES = (
        "a proxy's own error responses",
        "sends JSON, with 502 for a lost connection and 504 for an idle request",
        "mostly sends text, with 503 and 408",
    )
    OWN_HEADERS = (
        "a rule on a header that a proxy adds or consumes, such as `Via` or `Expect`, or on `:scheme`",
        "matches it before it adds its own headers; the write warns",
        "matches it after it has added and consumed its own headers, which differ",
    )
    REPEATED_HEADERS = (
        "a repeated standard header, such as `Authorization`",
        "matches and forwards each value",
        "joins the values with commas, and then matches and forwards that one value",
    )
    UNDERSCORES = (
        "header names with `_` or `.`",
        "reads both as `-` in permissions and header changes",
        "rejects `_` if a permission matches on headers, and changes only the spelling that a route names",
    )
    MANY_VALUES = (
        "a permission whose `Regex` must match every value of a header",
        "tests any number of values",
        "denies more than two different values",
    )
    UNICODE = (
        "a regular expression that needs Unicode, such as `[äö]` or `\\pL`",
        "matches characters",
        "matches bytes in routes, and denies text beyond ASCII in permissions",
    )
    METHOD_OVERRIDE = (
        "a method-override header, where permissions match on methods",
        "requires that both methods are allowed",
        "requires that one permission allows both, and denies names such as `X_HTTP_Method`",
    )
    UNUSUAL_PATHS = (
        "a path with `//` or dot segments or, under `KEEP_UNCHANGED`, with `%2F`, where permissions match on paths",
        "forwards the path unchanged if all of its interpretations are allowed",
        "normalizes or rejects an unusual path if it has dot segments, or if a permission of any caller may depend "
        "on more than its plain start",
    )
    REWRITE_GUARD = (
        "`PrefixRewrite` of a path with escapes, parameters, dot segments or repeated slashes",
        "responds with 400 if the result belongs to another route",
        "decides by patterns, which reject some harmless paths; it can miss escapes in what an earlier `PathRegex` "
        "matches, so the write of such a router warns",
    )
    JWT_STATUS = (
        "a request without a valid JWT, which is denied for its claim headers",
        "sends 401 if the whole intention requires a JWT, and otherwise 403",
        "sends 401",
    )
    UNNEEDED_JWT = (
        "a valid JWT that only other requests require",
        "forwards it",
        "treats it like a required one, and so removes it",
    )
    JWT_HEADERS = (
        "a permission on a claim header that several JWT providers set",
        "matches the claims of all tokens that the intention accepts; the write warns",
        "matches the claim of one valid token, whichever provider has issued it",
    )
    LOST_REQUESTS = (
        "the application refuses or closes the connection",
        "retries the request if that is safe",
        "retries only if the route lists the status",
    )
    LARGE_RETRIES = ("a retry of a large request", "repeats up to 64 KiB", "repeats up to 1 MiB")
    RETRY_TARGET = (
        "a retry after all instances of the target have been tried",
        "tries the failover target",
        "retries within the target, until its instances are ejected",
    )
    CALLER_TIMEOUT = (
        "a route's or a resolver's `RequestTimeout` expires",
        "ejects the instance after five in a row",
        "ejects the instance for a single timeout, which can cause a failover, unless a `PassiveHealthCheck` is set",
    )
    APP_ERRORS = (
        "the application's own 5xx responses",
        "ejects the instance after five in a row, if others do better",
        "[judges each instance alone](../reference/envoy.md#ejection)",
    )
    EARLY_RESPONSE = (
        "a response before the end of an HTTP/1.1 upload",
        "discards the rest of the upload",
        "closes the connection, so the client must read the response although it cannot send; "
        "the response [may be cut](../reference/envoy.md#responses-before-an-upload-ends)",
    )
    LARGE_EARLY_RESPONSE = (
        "a response before the end of an HTTP/2 upload that fills the caller's window, which is often 65,535 bytes",
        "forwards all of it",
        "may reset the stream before it has sent the end",
    )
    PIPELINING = (
        "a pipelined HTTP/1.1 request while the client has yet to read two responses",
        "responds in order",
        "closes the connection after those two",
    )
    HALF_CLOSE = ("a half-close after an HTTP request or an upgrade", "forwards it", "ends the request")
    TRUNCATED_RESPONSE = (
        "the application fails within its response",
        "delivers all that was sent, and then the error",
        "may drop what it has buffered",
    )
