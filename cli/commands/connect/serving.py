"""Flags that sidecars and gateways share: workers, metrics, access logs and tracing."""

import os
from urllib.parse import urlsplit

from cli.errors import UsageError
from cli.terminal.flags import Args, Flag, duration, port, ratio, whole_number
from proxy.logs.formats import use_json
lazy from proxy.roles.options import OFF, SidecarOptions
lazy from proxy.telemetry.otlp_headers import endpoint_of, headers_of, resource_of, traces_url

SERVING_FLAGS = (
    Flag(
        "admin-port",
        "serve the admin endpoint and metrics on this loopback port; 0 picks the first free port from 19000",
        "PORT",
        parse=port,
    ),
    Flag("drain", "how long calls in flight may take to finish at shutdown (default 5s)", "TIME", parse=duration),
    Flag("workers", "number of worker processes, which share the ports (default 1)", "N", parse=whole_number),
    Flag("access-log", "append a JSON line per call to this file (- for stdout); SIGHUP reopens it", "FILE"),
    Flag(
        "otlp-endpoint",
        "send spans of traced requests to this collector, such as http://127.0.0.1:4318"
        " (default: OTEL_EXPORTER_OTLP_ENDPOINT)",
        "URL",
    ),
    Flag(
        "otlp-sample",
        "fraction of requests without a traceparent to trace, 0 to 1 (default 0)",
        "RATIO",
        parse=ratio,
    ),
    Flag("log-json", "log in JSON", switch=True),
    Flag("verbose", "enable debug logging", switch=True),
)


def apply_log_format(args: Args) -> None:
    """Print everything from here on as JSON, if the flag asks for that."""
    if args.boolean("log-json"):
        use_json()


def serving_options(args: Args, command: str) -> SidecarOptions:
    """Return the options from the flags and the environment. ``command`` names the command in errors.

    Headers for the collector come only from the environment, because they usually contain secrets.
    """
    flag_endpoint = args.text("otlp-endpoint")
    sample_ratio = args.ratio("otlp-sample")
    endpoint = traces_url(flag_endpoint) if flag_endpoint else endpoint_of(os.environ)
    if sample_ratio and not endpoint:
        raise UsageError(f"{command}: -otlp-sample needs -otlp-endpoint, the collector that receives the spans")
    if endpoint and not _is_plain_http_url(endpoint):
        raise UsageError(
            f"{command}: -otlp-endpoint must be http:// or https:// with a host, such as http://127.0.0.1:4318, "
            "without credentials, query or fragment"
        )
    try:
        headers, resource = (headers_of(os.environ), resource_of(os.environ)) if endpoint else ((), ())
    except ValueError as error:
        raise UsageError(f"{command}: {error}") from None
    return SidecarOptions(
        admin_port=args.number("admin-port", OFF),
        access_log=args.text("access-log"),
        otlp_endpoint=endpoint,
        otlp_headers=headers,
        otlp_resource=resource,
        otlp_sample=sample_ratio,
    )


def _is_plain_http_url(url: str) -> bool:
    """Whether a URL is a plain HTTP(S) endpoint, without credentials, query or fragment."""
    try:
        parts = urlsplit(url)
        is_http = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:  # an invalid port or unbalanced brackets
        return False
    return is_http and not (parts.username or parts.password or parts.query or parts.fragment)
