"""A JWT provider that is defined by its issuer alone."""

from pathlib import Path
from typing import Any

import pytest
from yarl import URL

from node.agent.proxy_config.key_sets import jwks_url
from node.errors import Refused
from tests.support.api.http_api import serving
from tests.support.api.sidecar_stream import SERVER_SIDECAR, open_stream, register
from tests.support.trust.jwt_entries import ENTRY, INTENTIONS, SIDECAR
from tests.support.trust.provider import provider

ISSUER = "https://login.example.com/tenant/"


async def test_the_sidecar_gets_the_keys_of_the_current_issuer(tmp_path: Path) -> None:
    async with serving(tmp_path) as node, provider() as first, provider() as second:
        await register(node)
        await node.put("/v1/config", {"Kind": "service-defaults", "Name": "echo-server", "Protocol": "http"})
        await node.put("/v1/config", INTENTIONS)
        assert "unless Issuer is a URL" in await node.put("/v1/config", ENTRY | {"Issuer": "login"}, status=400)
        await node.put("/v1/config", ENTRY | {"Issuer": first.url})
        stream = await open_stream(node, SIDECAR, SERVER_SIDECAR, pid="7")
        await stream.until(lambda known: first.signer.id in str(known.get("JwtProviders")))
        await node.put("/v1/config", ENTRY | {"Issuer": second.url})
        await stream.until(lambda known: second.signer.id in known["JwtProviders"][0]["KeySet"])
        stream.response.close()


@pytest.mark.parametrize(
    ("document", "error"),
    [
        ({"issuer": ISSUER.rstrip("/"), "jwks_uri": "https://keys.example"}, "correct the provider's Issuer"),
        ({"issuer": ISSUER}, "jwks_uri in .* must be a URL"),
        ({"issuer": ISSUER, "jwks_uri": "http://keys.example"}, "is not an https:// URL"),
    ],
)
async def test_an_untrustworthy_document_is_rejected(document: dict[str, Any], error: str) -> None:
    async def fetch(url: URL) -> dict[str, Any]:
        assert str(url) == "https://login.example.com/tenant/.well-known/openid-configuration"
        return document

    with pytest.raises(Refused, match=error):
        await jwks_url(ISSUER, fetch)
