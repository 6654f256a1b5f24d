"""Looks up the addresses of one auto-join entry."""

import asyncio
from collections.abc import Mapping

from node.config.auto_join import aws, azure, command, gce
from node.config.auto_join.client import CloudClient
from node.config.auto_join.errors import AutoJoinError
from node.config.auto_join.sources import EXEC, Source
from node.version import LICTOR_VERSION
from proxy.http_client.client import HttpClient
from raftstate.model.values.address import is_ip, split_host_port

TIMEOUT_S = 120.0
ADDRESSES_MAX = 256
"""The most addresses that are used from one entry. Each of them is contacted at the same time."""
_PROVIDERS = {"aws": aws.addresses, "gce": gce.addresses, "azure": azure.addresses}


async def look_up(source: Source, environment: Mapping[str, str]) -> list[str]:
    """Return an entry's addresses, each as ``IP`` or ``IP:PORT``. Raises AutoJoinError."""
    if source.provider == EXEC:
        found = await command.addresses(source.command, environment)
    else:
        found = await _ask_provider(source, environment)
    for position, address in enumerate(found, 1):
        if not _is_address(address):
            raise AutoJoinError(f"item {position} of the result is not an IP address or IP:PORT")
    return list(dict.fromkeys(found))[:ADDRESSES_MAX]


async def _ask_provider(source: Source, environment: Mapping[str, str]) -> list[str]:
    async with HttpClient({"User-Agent": f"lictor/{LICTOR_VERSION}"}) as http:
        client = CloudClient(http, environment)
        try:
            async with asyncio.timeout(TIMEOUT_S):
                return await _PROVIDERS[source.provider](client, source.settings)
        except TimeoutError:
            raise AutoJoinError(f"the lookup did not finish within {TIMEOUT_S:g} s") from None
        except AutoJoinError as error:
            raise AutoJoinError(client.redact(str(error))) from None
        except ValueError as error:  # a malformed URL, from the environment or from a response
            raise AutoJoinError(f"invalid URL or value: {client.redact(str(error))}") from None


def _is_address(text: str) -> bool:
    host, port = split_host_port(text, default_port=1)
    return is_ip(host) and 0 < port < 65536
