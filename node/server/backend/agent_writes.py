"""Authorizes the writes of client agents and of other datacenters, on the leader and against its state.

Suppose that a client deregisters the instance ``web-1``. The permission that it needs depends on the service under
which ``web-1`` is stored. The agent would need a round trip to read that row. So it sends catalog and session writes
to the leader unchecked, with a digest of the token's rules and of the agent's default policy.

The leader applies the write if it has the same digest, and if the token permits the write without the node's own
permissions. Otherwise the leader does nothing, and the agent reads the rows and decides. So a denial always comes
from the node that received the request, with one error text and one audit record.
"""

from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
from msgspec.structs import replace

from node.backend.acl.agent_calls import RpcAuthorizer
from node.backend.protocol.wire import ApplyReply, ApplyRequest, TokenVersions, decode, encode
from node.errors import BadRequest, Refused
from node.observability.audit_log.events import Events
from raftstate.state.envelope import any_command

Write = Callable[[], Awaitable[bytes]]
"""Applies a write, and returns an encoded `ApplyReply`."""

_commands = msgspec.msgpack.Decoder(any_command())


def decode_command(data: msgspec.Raw) -> Any:
    """Parse a command. Raises BadRequest."""
    try:
        return _commands.decode(data)
    except (ValueError, RecursionError) as error:
        raise BadRequest(f"malformed command: {error}") from None


async def write_if_authorized(
    access: RpcAuthorizer, events: Events, request: ApplyRequest, write: Write, confirmed: TokenVersions
) -> bytes:
    """Run ``write`` if the request's agent and token may; return what they may read of it.

    ``confirmed``: the token versions that this server has just found in its state, as the leader.
    Raises Refused (403), or NotApproved. The sender follows that up with its own check, and reports a denial.
    """
    assert request.agent is not None
    command = decode_command(request.command)
    principal = access.principal_in(confirmed, request.token)
    try:
        if request.rules:
            result_filter = await access.approve(request.token or "", request.rules, command, principal)
        else:
            result_filter = await access.write(request.agent, request.token, command, principal)
    except Refused as error:
        events.record_refusal(request.caller, command.tag(), error, lambda: command)
        raise
    encoded = await write()
    if result_filter is None or (reply := decode(encoded, ApplyReply)).refusal is not None:
        return encoded
    return encode(replace(reply, value=result_filter(reply.value)))
