"""Checks whether this user can run ``lictor connect -transparent`` on this host."""

from collections.abc import Iterator

from cli.commands.check.finding import FAILED, OK, SKIPPED, WARNING, Finding
from cli.errors import UserFacingError
from proxy.redirect import nft
from proxy.transparent.keeper_process import KeeperProcess
from proxy.transparent.settings import NamespaceSettings


def transparent_proxy(*, required: bool) -> Iterator[Finding]:
    """Look for nft, then set up a namespace as a sidecar would. ``required``: the configuration needs it."""
    status = FAILED if required else WARNING
    try:
        yield Finding("nftables", OK, f"{nft.find()} is installed")
    except UserFacingError as error:
        yield Finding("nftables", status, "the transparent proxy is unavailable, because nft is missing", str(error))
        yield Finding("namespaces", SKIPPED, "user namespaces are tested once nft is installed")
        return
    try:
        KeeperProcess(NamespaceSettings()).stop()
    except UserFacingError as error:
        yield Finding("namespaces", status, "this user cannot run lictor connect -transparent", str(error))
    else:
        yield Finding("namespaces", OK, "this user can run lictor connect -transparent")
