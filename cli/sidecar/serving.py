"""Flags that sidecars and gateways share: their processes, their figures, and where they write down calls."""

from __future__ import annotations

import importlib
import os
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from cli.errors import UsageError
from cli.flags import Args, Flag, duration, port, ratio, whole

if TYPE_CHECKING:
    from proxy.roles.options import SidecarOptions

SERVING_FLAGS = (
    Flag("admin-port", "serve figures on this loopback port; 0: the first free one from 19000", "PORT", parse=port),
    Flag("drain", "how long live calls may take to end (default 5s)", "TIME", parse=duration),
    Flag("workers", "processes that serve, sharing the ports (default 1)", "N", parse=whole),
    Flag("access-log", "a line of JSON for each call, appended to it (-: printed); SIGHUP opens it anew", "FILE"),
    Flag(
        "otlp-endpoint",
        "send spans of traced requests to this collector, such as http://127.0.0.1:4318"
        " (default: OTEL_EXPORTER_OTLP_ENDPOINT)",
        "URL",
    ),
    Flag(
        "otlp-sample",
        "trace this part, 0 to 1, of the requests that come without a traceparent (0)",
        "RATIO",
        parse=ratio,
    ),
    Flag("verbose", "log more", switch=True),
)


def serving_options(args: Args, command: str) -> SidecarOptions:
    """Return what the flags and the environment say. ``command``: who asks, for errors.

    The headers for the collector come from the environment alone, because they are usually secret.
    """
    importlib.import_module("proxy.net.light_aiohttp")  # before what follows imports aiohttp
    from proxy.roles.options import OFF, SidecarOptions
    from proxy.telemetry.otlp_headers import endpoint_of, headers_of, resource_of, traces_url

    given, share = args.text("otlp-endpoint"), args.share("otlp-sample")
    endpoint = traces_url(given) if given else endpoint_of(os.environ)
    if share and not endpoint:
        raise UsageError(f"{command}: -otlp-sample needs -otlp-endpoint, the collector that takes the spans")
    if endpoint and not _is_address(endpoint):
        raise UsageError(
            f"{command}: -otlp-endpoint must be http:// or https:// with a host, such as http://127.0.0.1:4318,"
            " and neither user, query nor fragment"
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
        otlp_sample=share,
    )


def _is_address(url: str) -> bool:
    """Whether a URL says where to send something, and nothing else."""
    try:
        parts = urlsplit(url)
        known = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:  # the port is no number, brackets do not match
        return False
    return known and not (parts.username or parts.password or parts.query or parts.fragment)
