"""The flags with which a terminating gateway reaches external services through a forward proxy."""

import os
from dataclasses import replace

from cli.errors import CliError, UsageError
from cli.terminal.flags import Args, Flag
from node.host.pipes import rereadable
from proxy.net.no_proxy import parse_no_proxy
lazy from proxy.clusters.external.forward_proxy import ForwardProxy, parse_url
lazy from proxy.clusters.external.tunnel import read_credentials

FORWARD_PROXY_FLAGS = (
    Flag(
        "forward-proxy",
        "terminating gateway: connect through this HTTP proxy, such as http://proxy:3128"
        " (default: $LICTOR_FORWARD_PROXY)",
        "URL",
    ),
    Flag("forward-proxy-credentials", "file with USER:PASSWORD for the forward proxy", "FILE"),
    Flag("no-proxy", "domains, addresses and networks that bypass the forward proxy (default: $NO_PROXY)", "LIST"),
)


def forward_proxy_from_args(args: Args) -> ForwardProxy | None:
    """Return the forward proxy from the flags and the environment, if there is one. Raises UserFacingError."""
    flag_url = args.text("forward-proxy")
    url = flag_url or os.environ.get("LICTOR_FORWARD_PROXY", "")
    if not url:
        args.reject(FORWARD_PROXY_FLAGS, "set the proxy's URL with -forward-proxy")
        return None
    try:
        proxy = parse_url(url)
    except ValueError as error:
        raise UsageError(
            f"lictor gateway: {'-forward-proxy' if flag_url else 'LICTOR_FORWARD_PROXY'} {error}"
        ) from None
    if flag_url and proxy.credentials:
        raise UsageError(
            "lictor gateway: -forward-proxy must not contain credentials, because every user of this host can read"
            " command lines. Use -forward-proxy-credentials FILE, or put the URL in LICTOR_FORWARD_PROXY"
        )
    env_no_proxy = os.environ.get("no_proxy") or os.environ.get("NO_PROXY", "")
    proxy = replace(
        proxy,
        no_proxy=args.text("no-proxy") if args.given("no-proxy") else env_no_proxy,
        credentials_file=_credentials_file(args),
    )
    try:
        parse_no_proxy(proxy.no_proxy)
        read_credentials(proxy)
    except ValueError as error:
        raise UsageError(f"lictor gateway: in -no-proxy or NO_PROXY, {error}") from None
    except OSError as error:
        raise CliError(str(error)) from None
    return proxy


def _credentials_file(args: Args) -> str:
    """Return a path that the gateway and its workers can read again and again."""
    path = args.text("forward-proxy-credentials")
    try:
        return path and str(rereadable(path))
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error.strerror}") from None
