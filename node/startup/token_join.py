"""Joins a cluster with the ``join_token_file`` of a Consul configuration."""

from __future__ import annotations

import asyncio
import logging
import time

from node.auto_join.resolver import JoinAddresses
from node.config.settings import CLIENT, SERVER
from node.consul_config.agent import ConsulAgent
from node.errors import NodeError, PkiError, Refused
from node.host.service_manager import notify_ready
from node.host.text_files import NotText, read_text
from node.join_port.port import split_address
from node.rpc.join import Joined, join_any, server_addresses
from node.tls.join_tokens import parse_token

log = logging.getLogger("lictor.join")

RETRY_S = 2.0


async def join_with_token(agent: ConsulAgent) -> Joined:
    """Join through the hosts of ``retry_join`` or the token's servers. Raises NodeError if the token is rejected."""
    joining, role = agent.joining, SERVER if agent.server else CLIENT
    try:
        token = parse_token(read_text(joining.token_file))
    except (OSError, NotText) as error:
        raise PkiError(f"join_token_file {joining.token_file} cannot be read: {error}") from None
    if token.role != role:
        raise PkiError(f"join_token_file has a token for a {token.role}, but this agent is a {role}")
    if not (token.servers or joining.addresses):
        raise PkiError("this join token has no server addresses: set retry_join")
    notify_ready()  # otherwise a service manager would time out while the servers are down
    deadline = time.monotonic() + joining.attempts_max * joining.interval_s
    async with JoinAddresses(joining.addresses, joining.interval_s).watch() as entries:
        while True:
            found = [(split_address(entry, 0)[0], joining.server_port) for entry in entries]
            try:
                return await join_any([*dict.fromkeys((*found, *server_addresses(token.servers)))], token, agent.node)
            except NodeError as error:
                is_final = isinstance(error, PkiError) or (isinstance(error, Refused) and error.http_status == 403)
                if is_final or (joining.attempts_max and time.monotonic() > deadline):
                    raise
                log.warning("join: %s cannot join yet: %s", agent.node, error)
            await asyncio.sleep(min(RETRY_S, joining.interval_s))
