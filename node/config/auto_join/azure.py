"""``provider=azure``: lists network interfaces through Azure Resource Manager, by tag or by scale set."""

import logging
from collections.abc import Mapping
from urllib.parse import quote, urlencode

import msgspec
from yarl import URL

from node.config.auto_join.client import CloudClient, decode, pages, read_file
from node.config.auto_join.errors import AutoJoinError
from node.config.auto_join.sources import SERVICE_PRINCIPAL

log = logging.getLogger("lictor.join")

API = "https://management.azure.com"
AUTHORITY = "https://login.microsoftonline.com"
INSTANCE_METADATA = "http://169.254.169.254"
_ARM_VARIABLES = {"subscription_id": "ARM_SUBSCRIPTION_ID", **SERVICE_PRINCIPAL}


class _Address(msgspec.Struct):
    private: str | None = msgspec.field(default=None, name="privateIPAddress")


class _IpConfiguration(msgspec.Struct):
    properties: _Address = msgspec.field(default_factory=_Address)


class _Properties(msgspec.Struct, rename="camel"):
    ip_configurations: tuple[_IpConfiguration, ...] = ()


class _Interface(msgspec.Struct):
    tags: dict[str, str | None] | None = None
    properties: _Properties = msgspec.field(default_factory=_Properties)


class _Page(msgspec.Struct, rename="camel"):
    value: tuple[_Interface, ...]
    next_link: str | None = None


async def addresses(client: CloudClient, settings: Mapping[str, str]) -> list[str]:
    """Return the private addresses of the matching network interfaces. Raises AutoJoinError."""
    settings = {key: client.environment.get(name, "") for key, name in _ARM_VARIABLES.items()} | dict(settings)
    if not settings["subscription_id"]:
        raise AutoJoinError("the subscription is unknown: set subscription_id= or ARM_SUBSCRIPTION_ID")
    api = settings.get("endpoint", API).rstrip("/")
    headers = client.bearer(await _token_response(client, settings, api))
    url = URL(api + _listing_path(settings))
    found: list[str] = []
    for _ in pages():
        page = decode(await client.call(url, headers), _Page, "the list of network interfaces")
        for interface in page.value:
            if (
                "tag_name" not in settings
                or (interface.tags or {}).get(settings["tag_name"]) == settings["tag_value"]
            ):
                configurations = interface.properties.ip_configurations
                found += [item.properties.private for item in configurations if item.properties.private]
        if not page.next_link:
            break
        following = URL(page.next_link, encoded=True)
        if (following.scheme, following.host, following.port) != (url.scheme, url.host, url.port):
            raise AutoJoinError(f"the link to the next page leads outside {api}, so it is not followed")
        url = following
    return found


def _listing_path(settings: Mapping[str, str]) -> str:
    subscription = f"/subscriptions/{quote(settings['subscription_id'], safe='')}"
    if "tag_name" in settings:
        return f"{subscription}/providers/Microsoft.Network/networkInterfaces?api-version=2022-01-01"
    group, scale_set = (quote(settings[key], safe="") for key in ("resource_group", "vm_scale_set"))
    return (
        f"{subscription}/resourceGroups/{group}/providers/Microsoft.Compute/virtualMachineScaleSets/{scale_set}"
        "/networkInterfaces?api-version=2018-10-01"
    )


async def _token_response(client: CloudClient, settings: Mapping[str, str], api: str) -> bytes:
    """Request a token with the first credentials that are configured, in the order of ``DefaultAzureCredential``."""
    environment = client.environment
    tenant = settings["tenant_id"]
    client_id = settings["client_id"]
    secret = settings["secret_access_key"]
    if not (tenant and client_id and secret):
        if tenant or client_id or secret:
            missing = " and ".join(key for key in SERVICE_PRINCIPAL if not settings[key])
            log.warning("join: the Azure service principal lacks %s, so other credentials are tried", missing)
        tenant = environment.get("AZURE_TENANT_ID", "")
        client_id = environment.get("AZURE_CLIENT_ID", "")
        secret = environment.get("AZURE_CLIENT_SECRET", "")
    if tenant and client_id and secret:
        proof = {"client_secret": client.secret(secret)}
    elif tenant and client_id and (path := environment.get("AZURE_FEDERATED_TOKEN_FILE")):
        proof = {
            "client_assertion_type": "urn:ietf:params:oauth:client-assertion-type:jwt-bearer",
            "client_assertion": client.secret(read_file(path).decode(errors="replace").strip()),
        }
    else:
        return await _managed_identity(client, client_id, api)
    authority = (environment.get("AZURE_AUTHORITY_HOST") or AUTHORITY).rstrip("/")
    form = {"grant_type": "client_credentials", "client_id": client_id, "scope": f"{api}/.default", **proof}
    return await client.post_form(f"{authority}/{quote(tenant, safe='')}/oauth2/v2.0/token", form)


async def _managed_identity(client: CloudClient, client_id: str, api: str) -> bytes:
    environment = client.environment
    url = environment.get("IDENTITY_ENDPOINT")
    secret = environment.get("IDENTITY_HEADER")
    if url and secret:  # App Service and Container Apps
        version = "2019-08-01"
        headers = {"X-IDENTITY-HEADER": client.secret(secret)}
    elif url and environment.get("IMDS_ENDPOINT"):
        raise AutoJoinError(
            "the identity of Azure Arc is not supported: set tenant_id, client_id and secret_access_key"
        )
    else:
        base = (environment.get("AZURE_POD_IDENTITY_AUTHORITY_HOST") or INSTANCE_METADATA).rstrip("/")
        url = f"{base}/metadata/identity/oauth2/token"
        version = "2018-02-01"
        headers = {"Metadata": "true"}
    query = {"api-version": version, "resource": f"{api}/"} | ({"client_id": client_id} if client_id else {})
    try:
        return await client.metadata(f"{url}?{urlencode(query)}", headers)
    except AutoJoinError as error:
        raise AutoJoinError(
            f"found no Azure credentials: {error}. Assign a managed identity to the VM, or set all of tenant_id, "
            "client_id and secret_access_key"
        ) from None
