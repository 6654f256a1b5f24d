"""AWS Signature Version 4, for POST requests without a query string. Pure."""

import hashlib
import hmac
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from urllib.parse import quote

from yarl import URL


@dataclass(frozen=True, repr=False)
class Credentials:
    """An access key, with its session token if it is temporary."""

    key_id: str
    secret: str
    session_token: str = ""


def sign_post(
    url: URL, headers: Mapping[str, str], body: bytes, key: Credentials, *, region: str, service: str, now: datetime
) -> dict[str, str]:
    """Return the request's headers with the signature added. ``now`` is in UTC."""
    timestamp = now.strftime("%Y%m%dT%H%M%SZ")
    signed = {name.lower(): value for name, value in headers.items()}
    signed |= {"host": url.host_port_subcomponent or "", "x-amz-date": timestamp}
    if key.session_token:
        signed["x-amz-security-token"] = key.session_token
    names = ";".join(sorted(signed))
    header_lines = "".join(f"{name}:{' '.join(signed[name].split())}\n" for name in sorted(signed))
    request = "\n".join(("POST", quote(url.raw_path), "", header_lines, names, hashlib.sha256(body).hexdigest()))
    scope = (timestamp[:8], region, service, "aws4_request")
    text = "\n".join(("AWS4-HMAC-SHA256", timestamp, "/".join(scope), hashlib.sha256(request.encode()).hexdigest()))
    digest = f"AWS4{key.secret}".encode()
    for part in (*scope, text):
        digest = hmac.digest(digest, part.encode(), "sha256")
    fields = f"Credential={key.key_id}/{'/'.join(scope)}, SignedHeaders={names}, Signature={digest.hex()}"
    return signed | {"authorization": f"AWS4-HMAC-SHA256 {fields}"}
