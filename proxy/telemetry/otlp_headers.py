"""The span exporter's settings from OpenTelemetry's environment variables: endpoint, resource and headers.

Source: OpenTelemetry protocol exporter, "Specifying headers via environment variables": comma-separated ``key=value``
pairs, percent-encoded. An unencoded value (``Bearer abc``) is used verbatim, as in Go's exporter, because users
expect it to work.
"""

import re
from collections.abc import Mapping
from urllib.parse import unquote

VARIABLES = ("OTEL_EXPORTER_OTLP_TRACES_HEADERS", "OTEL_EXPORTER_OTLP_HEADERS")
"""The first one that is set applies."""
CHARS_MAX = 8192
RESERVED_HEADERS = frozenset(
    {"user-agent", "content-type", "content-length", "content-encoding", "transfer-encoding", "connection", "host"}
)
"""Headers that the exporter sets itself, or that would change the request's meaning."""

_NAME = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
_VALUE = re.compile(r"[\t\x20-\x7e]*")

Headers = tuple[tuple[str, str], ...]

TRACES_ENDPOINT, ENDPOINT = "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT"
PROTOCOLS = ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL")


def traces_url(base: str) -> str:
    """Return the collector's traces URL; ``base`` is either its base URL or the traces URL itself."""
    base = base.rstrip("/")
    return base if base.endswith("/v1/traces") else f"{base}/v1/traces"


def endpoint_of(environment: Mapping[str, str]) -> str:
    """Return the traces URL from the environment; empty if tracing is disabled or uses gRPC, which is unsupported.

    Source: OpenTelemetry protocol exporter, "Endpoint URLs for OTLP/HTTP": the traces-specific variable takes
    precedence, and is used verbatim.
    """
    if (
        environment.get("OTEL_SDK_DISABLED", "").lower() == "true"
        or environment.get("OTEL_TRACES_EXPORTER") == "none"
    ):
        return ""
    protocol = next((environment[name] for name in PROTOCOLS if environment.get(name)), "")
    if protocol == "grpc":
        return ""
    if url := environment.get(TRACES_ENDPOINT):
        return url
    return traces_url(environment[ENDPOINT]) if environment.get(ENDPOINT) else ""


def resource_of(environment: Mapping[str, str]) -> Headers:
    """Return the resource attributes in the environment. Raises ValueError naming the variable.

    Source: OpenTelemetry specification, "Resource SDK": ``OTEL_SERVICE_NAME`` has precedence.
    """
    attributes: dict[str, str] = {}
    for number, pair in enumerate(environment.get("OTEL_RESOURCE_ATTRIBUTES", "").split(","), start=1):
        if pair.strip():
            key, equals, value = pair.partition("=")
            if not equals or not key.strip():
                raise ValueError(f"OTEL_RESOURCE_ATTRIBUTES: pair {number} must be NAME=VALUE")
            attributes[unquote(key.strip())] = unquote(value.strip())
    if name := environment.get("OTEL_SERVICE_NAME"):
        attributes["service.name"] = name
    return tuple(attributes.items())


def headers_of(environment: Mapping[str, str]) -> Headers:
    """Return the headers in the environment. Raises ValueError naming the variable, never a value."""
    variable = next((name for name in VARIABLES if environment.get(name)), None)
    if variable is None:
        return ()
    try:
        return read_headers(environment[variable])
    except ValueError as error:
        raise ValueError(f"{variable}: {error}") from None


def read_headers(text: str) -> Headers:
    """Return the pairs of a list such as ``api-key=abc,x-scope-orgid=team``.

    Raises ValueError naming the invalid pair and the reason, without its value.
    """
    if len(text) > CHARS_MAX:
        raise ValueError(f"longer than {CHARS_MAX} characters")
    headers: list[tuple[str, str]] = []
    for number, pair in enumerate(text.split(","), start=1):
        if not pair.strip():
            continue
        key, equals, value = pair.partition("=")
        name = unquote(key.strip())
        if not equals or not _NAME.fullmatch(name):
            raise ValueError(f"pair {number} must be HEADER=VALUE, such as api-key=abc")
        if name.lower() in RESERVED_HEADERS:
            raise ValueError(f"{name} cannot be set")
        value = unquote(value.strip())
        if not _VALUE.fullmatch(value):
            raise ValueError(f"the value of {name} may contain only printable ASCII characters")
        headers.append((name, value.strip()))
    return tuple(headers)
