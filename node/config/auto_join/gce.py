"""``provider=gce``: lists Compute Engine instances (API v1) by network tag or label, with Application Default
Credentials."""

import asyncio
import json
import os
import time
from collections.abc import Mapping
from itertools import batched
from pathlib import Path
from urllib.parse import quote, urlencode

import jwt
import msgspec

from node.config.auto_join.client import CloudClient, decode, pages, read_file
from node.config.auto_join.errors import AutoJoinError

API = "https://compute.googleapis.com"
METADATA_HOST = "169.254.169.254"
SCOPE = "https://www.googleapis.com/auth/compute.readonly"
_CONCURRENT_ZONES = 8
_INSTANCE_FIELDS = "items(name,networkInterfaces,tags),nextPageToken"
"""A page of whole instances, with their startup scripts, could exceed the limit of a response."""


class _CredentialsFile(msgspec.Struct):
    type: str
    token_uri: str = "https://oauth2.googleapis.com/token"  # noqa: S105 - a URL
    client_email: str = ""
    private_key: str = ""
    private_key_id: str = ""
    client_id: str = ""
    client_secret: str = ""
    refresh_token: str = ""


class _Interface(msgspec.Struct):
    address: str = msgspec.field(default="", name="networkIP")


class _Tags(msgspec.Struct):
    items: tuple[str, ...] = ()


class _Item(msgspec.Struct, rename="camel"):
    """A zone or an instance."""

    name: str
    network_interfaces: tuple[_Interface, ...] = ()
    tags: _Tags = msgspec.field(default_factory=_Tags)


class _Page(msgspec.Struct, rename="camel"):
    items: tuple[_Item, ...] = ()
    next_page_token: str = ""


async def addresses(client: CloudClient, settings: Mapping[str, str]) -> list[str]:
    """Return the primary internal address of each matching instance. Raises AutoJoinError."""
    project = settings.get("project_name") or await _own_project(client)
    headers = client.bearer(await _token_response(client, settings))
    url = f"{settings.get('endpoint', API).rstrip('/')}/compute/v1/projects/{quote(project, safe=':')}/zones"
    zone_filter = {"filter": f"name eq {settings['zone_pattern']}"} if "zone_pattern" in settings else {}
    zones = await _list(client, url, zone_filter, headers)
    if not zones:
        raise AutoJoinError(f"no zone of project {project} matches: zone_pattern must match a whole zone name")
    query = {"fields": _INSTANCE_FIELDS}
    if "label_key" in settings:
        query["filter"] = f"labels.{settings['label_key']}={json.dumps(settings['label_value'], ensure_ascii=False)}"
    tag = settings.get("tag_value")  # the API may reject a filter on tags
    found: list[str] = []
    for batch in batched(zones, _CONCURRENT_ZONES, strict=False):
        urls = [f"{url}/{quote(zone.name, safe='')}/instances" for zone in batch]
        listings = (_list(client, zone_url, query, headers) for zone_url in urls)
        for instances in await asyncio.gather(*listings, return_exceptions=True):
            if isinstance(instances, BaseException):
                raise instances
            tagged = (item for item in instances if tag is None or tag in item.tags.items)
            found += [nic.address for item in tagged for nic in item.network_interfaces[:1] if nic.address]
    return found


async def _list(client: CloudClient, url: str, query: dict[str, str], headers: Mapping[str, str]) -> list[_Item]:
    items: list[_Item] = []
    for _ in pages():
        page = decode(await client.call(f"{url}?{urlencode(query)}", headers), _Page, f"the response of {url}")
        items += page.items
        if not page.next_page_token:
            break
        query = query | {"pageToken": page.next_page_token}
    return items


async def _own_project(client: CloudClient) -> str:
    try:
        return (await _metadata(client, "project/project-id")).decode(errors="replace").strip()
    except AutoJoinError as error:
        raise AutoJoinError(f"cannot determine the project: {error}. Set project_name=") from None


async def _token_response(client: CloudClient, settings: Mapping[str, str]) -> bytes:
    if path := settings.get("credentials_file") or _default_credentials_file(client.environment):
        file = decode(read_file(path), _CredentialsFile, path)
        return await client.post_form(file.token_uri, _grant(client, file, path))
    try:
        return await _metadata(client, "instance/service-accounts/default/token")
    except AutoJoinError as error:
        raise AutoJoinError(
            f"found no Google Cloud credentials: {error}. Attach a service account to the instance, or set "
            "credentials_file="
        ) from None


def _default_credentials_file(environment: Mapping[str, str]) -> str:
    home = Path(environment.get("HOME") or "~").expanduser()
    gcloud_file = home / ".config/gcloud/application_default_credentials.json"
    return environment.get("GOOGLE_APPLICATION_CREDENTIALS") or (
        str(gcloud_file) if os.access(gcloud_file, os.R_OK) else ""
    )


def _grant(client: CloudClient, file: _CredentialsFile, path: str) -> dict[str, str]:
    """Return the form that exchanges a file's credentials for an access token (RFC 7523; RFC 6749, section 6)."""
    if file.type == "authorized_user":
        return {
            "grant_type": "refresh_token",
            "client_id": file.client_id,
            "client_secret": client.secret(file.client_secret),
            "refresh_token": client.secret(file.refresh_token),
        }
    if file.type != "service_account":
        raise AutoJoinError(
            f"{path} has credentials of type {file.type[:40]}, which is not supported: use a service account, or run "
            "gcloud with exec="
        )
    issued_at = int(time.time()) - 10  # Google rejects an assertion from the future
    claims = {
        "iss": file.client_email,
        "scope": SCOPE,
        "aud": file.token_uri,
        "iat": issued_at,
        "exp": issued_at + 600,
    }
    try:
        assertion = jwt.encode(claims, file.private_key, "RS256", {"kid": file.private_key_id})
    except jwt.PyJWTError, ValueError, TypeError, AttributeError:
        raise AutoJoinError(f"private_key in {path} is not an RSA private key: download the key again") from None
    return {"grant_type": "urn:ietf:params:oauth:grant-type:jwt-bearer", "assertion": client.secret(assertion)}


async def _metadata(client: CloudClient, path: str) -> bytes:
    host = client.environment.get("GCE_METADATA_HOST") or METADATA_HOST
    return await client.metadata(f"http://{host}/computeMetadata/v1/{path}", {"Metadata-Flavor": "Google"})
