"""Reads the migration's status from Lictor's servers, on a host that has joined but may not run an agent yet.

Servers beside Consul have no HTTP port, so this uses the RPC port and the host's node certificate.
"""

import asyncio
from contextlib import closing
from typing import override

import msgspec

from cli.commands.migrate.early_join import has_joined
from cli.errors import CliError, Rejected
from node.backend.interface import QUERY_TIMEOUT_S
from node.backend.protocol import wire
from node.backend.protocol.migration_rpcs import GetMigration, MigrationStatus
from node.backend.rpc.client import dial
from node.config.file import load_config
from node.errors import NodeError, Refused
from node.host.directory import HostDirectory
from node.migration.clusters import StatusSource
from node.migration.errors import NotJoined
from node.security.tls.contexts import ALPN_RPC, TlsFiles, client_context


class RpcStatus(StatusSource):
    """Asks each server in turn, or only the one that is named."""

    def __init__(self, files: HostDirectory, node: str, token: str, only: str = "") -> None:
        self._files = files
        self._node = node
        self._token = token
        self._only = only

    def by_server(self) -> list[RpcStatus]:
        """Return one source for each server. Raises NodeError."""
        servers = load_config(self._files.config).servers()
        return [RpcStatus(self._files, self._node, self._token, server.name) for server in servers]

    @override
    def status(self) -> MigrationStatus:
        if not has_joined(self._files, self._node):
            raise NotJoined("this host has not joined Lictor's cluster")
        return asyncio.run(self._ask_any())

    async def _ask_any(self) -> MigrationStatus:
        config = load_config(self._files.config)
        context = client_context(TlsFiles(self._files.tls), self._node, ALPN_RPC)
        body = wire.encode(wire.OperatorRequest(GetMigration.spec.name, token=self._token))
        problem = "none is known"
        for server in config.servers():
            if self._only not in ("", server.name):
                continue
            try:
                address = server.advertise_address, server.rpc_port
                with closing(await dial(address, context, config.datacenter)) as connection:
                    response = await connection.call(wire.OPERATOR, body, QUERY_TIMEOUT_S)
                return msgspec.convert(msgspec.msgpack.decode(response), MigrationStatus)
            except NodeError as error:
                if isinstance(error, Refused) and error.http_status == 403:
                    raise Rejected(f"{error}. Pass a management token of Consul with -token-file", 403) from None
                problem = f"{server.name}: {error}"
        raise CliError(f"no Lictor server responds ({problem})")
