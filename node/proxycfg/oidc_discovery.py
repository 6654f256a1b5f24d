"""Finds the JWKS endpoint of an issuer (OpenID Connect Discovery, section 4)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from yarl import URL

from node.errors import Refused
from node.login.fetch import checked_url


async def jwks_url(issuer: str, fetch: Callable[[URL], Awaitable[dict[str, Any]]]) -> URL:
    """Return the URL at which an issuer publishes its keys. Raises Refused."""
    url = checked_url(f"{issuer.removesuffix('/')}/.well-known/openid-configuration", "Issuer")
    document = await fetch(url)
    if (document_issuer := document.get("issuer")) != issuer:
        raise Refused(
            f"{url} is for the issuer {str(document_issuer)[:200]!r}, not {issuer!r}: correct the provider's Issuer"
        )
    keys_url = checked_url(str(document.get("jwks_uri") or ""), f"jwks_uri in {url}")
    if url.scheme == "https" and keys_url.scheme != "https":
        raise Refused(f"jwks_uri in {url} is not an https:// URL: to use it anyway, set JSONWebKeySet.Remote.URI")
    return keys_url
