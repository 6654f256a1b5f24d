"""A token cannot be revoked while a server's configuration names it."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import msgspec
import pytest

from node.backend.acl.tokens import TokenResolver, hash_secret
from node.backend.protocol.operator_rpcs import HasConfiguredToken
from node.errors import BadRequest, NoLeader
from node.server.acl_management.configured_tokens import ConfiguredTokens
from raftstate.model.rows.acl import MANAGEMENT_ID, Token
from raftstate.state import commands as c
from tests.support.api.local_backend import LocalBackend
from tests.support.timing.virtual_time import in_virtual_time

INITIAL = Token("00000000-0000-4000-8000-00000000000a", hash_secret("initial"), policies=(MANAGEMENT_ID,))
PLAIN = msgspec.structs.replace(INITIAL, policies=())
DELETE = c.DeleteToken(INITIAL.accessor_id)


async def server(stored: Token, configured: str, **others: AsyncMock) -> ConfiguredTokens:
    """Return the server ``own``. ``others`` respond to its calls."""
    state = LocalBackend()
    (await state.apply(c.UpsertToken(stored))).unwrap()
    members = [SimpleNamespace(id=name, address="") for name in ("own", *others)]
    replica = SimpleNamespace(id="own", machine=state.machine, members=lambda: members)
    peers = SimpleNamespace(get=AsyncMock(side_effect=lambda name, address: SimpleNamespace(call=others[name])))
    tokens = TokenResolver(state, management_secret=configured)
    return ConfiguredTokens(SimpleNamespace(replica=replica), peers, tokens)


async def test_only_a_write_that_revokes_the_configured_token_is_refused() -> None:
    tokens = await server(INITIAL, "initial")
    for command in (DELETE, c.UpsertToken(PLAIN)):
        with pytest.raises(BadRequest, match="configuration of own,"):
            await tokens.require_revocable(command)
    for command in (c.UpsertToken(INITIAL), c.DeleteToken("unknown"), c.DeletePolicy(INITIAL.accessor_id)):
        await tokens.require_revocable(command)
    for stored, configured in ((INITIAL, "another"), (INITIAL, ""), (PLAIN, "initial")):
        await (await server(stored, configured)).require_revocable(DELETE)
    assert not await ConfiguredTokens(None, None, None).has(HasConfiguredToken(INITIAL.secret_hash))


@in_virtual_time
async def test_the_other_servers_are_asked_but_a_silent_one_prevents_nothing() -> None:
    async def hang(*_: object) -> None:
        await asyncio.Event().wait()

    yes, no = (AsyncMock(return_value=msgspec.msgpack.encode(has)) for has in (True, False))
    others = {"replaced": no, "down": AsyncMock(side_effect=NoLeader("down")), "frozen": AsyncMock(side_effect=hang)}
    await (await server(INITIAL, "", **others)).require_revocable(DELETE)
    with pytest.raises(BadRequest, match="configuration of a, b, and"):
        await (await server(INITIAL, "", b=yes, a=yes, **others)).require_revocable(DELETE)
