"""A private key in the wrong field reaches neither the error response nor the log."""

from pathlib import Path
from urllib.parse import quote, quote_plus

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from node.api.http.requests.redaction import without_private_keys
from tests.support.api.http_api import serving
from tests.unit.node.api.http.support_api import text

PEM = (
    ec.generate_private_key(ec.SECP256R1())
    .private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    .decode()
)
BODY = "".join(PEM.splitlines()[1:-1])
FORMS = {
    "whole": PEM,
    "escaped twice": repr(repr(PEM)),
    "start": repr(PEM[:44]),
    "end": repr(PEM[-100:]),
    "percent-encoded": quote(PEM, safe=""),
    "form-encoded start": quote_plus(PEM)[:120],
    "percent-encoded end": quote(PEM, safe="")[-120:],
    "without armor": repr(BODY),
    "without armor, in a path": f"/v1/config/{quote(BODY, safe='')}",
}


def leaks(message: str) -> bool:
    return any(BODY[at : at + 8] in message for at in range(len(BODY) - 8))


@pytest.mark.parametrize("form", FORMS)
def test_every_form_is_removed(form: str) -> None:
    cleaned = without_private_keys(f"Name: {FORMS[form]}; fix it")
    assert not leaks(cleaned)
    assert cleaned.startswith("Name:")
    assert cleaned.endswith("; fix it")


def test_other_text_is_unchanged() -> None:
    message = "/v1/kv/a%20b: must start with -----BEGIN PRIVATE KEY-----, not -----BEGIN CERTIFICATE-----"
    assert without_private_keys(message) == message


async def test_failed_requests(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    requests = [
        ("/v1/config", {"Kind": "service-defaults", "Name": "k", PEM: 1}),
        ("/v1/config", {"Kind": "inline-certificate", "Name": PEM}),
        ("/v1/config", {"Kind": PEM, "Name": "k"}),
        ("/v1/agent/service/register", {"Name": PEM, "Port": "x"}),
        (f"/v1/config/{quote(PEM, safe='')}", {}),
    ]
    async with serving(tmp_path) as node:
        for path, body in requests:
            status, reason = await text(node, "PUT", path, json=body)
            assert (status >= 400, leaks(reason)) == (True, False), reason
    logged = [one.getMessage() for one in caplog.records if one.name == "lictor.http"]
    assert len(logged) == len(requests)
    assert not any(map(leaks, logged))
