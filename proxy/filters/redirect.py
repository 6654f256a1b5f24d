"""Redirects of clients outside of the mesh, as the routes of a gateway's listener ask for them. Pure."""

from __future__ import annotations

from raftstate.model.plan import Redirect


def location(to: Redirect, scheme: bytes, host: bytes, target: bytes) -> str:
    """Return the URL to which a request is redirected; empty if it came by that URL, which would lead in a circle.

    ``host``: the request's, with its port if it says one. A change of the scheme leads to that scheme's own port,
    unless the redirect names one.
    """
    name, port = _parted(host.decode("latin-1"))
    before = scheme.decode()
    after = to.scheme or before
    new_port = str(to.port) if to.port else port if after == before else ""
    where = f"{after}://{to.hostname or name}{_shown(after, new_port)}"
    if where.lower() == f"{before}://{name}{_shown(before, port)}".lower():
        return ""
    return where + target.decode("latin-1")


def _parted(host: str) -> tuple[str, str]:
    """Return a host's name, in brackets if it is an IPv6 address, and its port."""
    name, colon, port = host.rpartition(":")
    return (name, port) if colon and not port.endswith("]") else (host, "")


def _shown(scheme: str, port: str) -> str:
    return "" if port in ("", {"http": "80", "https": "443"}.get(scheme)) else f":{port}"
