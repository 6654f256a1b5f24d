"""A token that the leader knows, while this node's stale reads are behind or ahead of that."""

from __future__ import annotations

import pytest

from node.backend.acl.tokens import TokenResolver
from node.backend.interface import Contact, QueryResult
from node.errors import NoLeader, Refused
from raftstate.model.rows.acl import Grants

CREATED_AT = 10


class LaggingBackend:
    """Stale reads find no token. They reflect the state at ``stale_index``."""

    def __init__(self):
        self.stale_index, self.has_leader = CREATED_AT - 1, True

    def query_now(self, name, params):
        return QueryResult(self.stale_index, self.has_leader, 0, None, "stale", self.stale_index)

    async def query(self, name, params, mode="default"):
        if mode == "stale":
            return self.query_now(name, params)
        if not self.has_leader:
            raise NoLeader("no leader")
        return QueryResult(CREATED_AT, True, 0, Grants("accessor"), mode, CREATED_AT)

    def contact(self):
        return Contact(self.has_leader, 0)


async def test_a_new_token_stays_valid_while_stale_reads_are_behind():
    tokens = TokenResolver(LaggingBackend())
    assert [(await tokens.resolve("secret")).accessor_id for _ in range(3)] == ["accessor"] * 3


async def test_a_deletion_takes_effect_without_a_leader():
    backend = LaggingBackend()
    tokens = TokenResolver(backend)
    await tokens.resolve("secret")
    backend.stale_index, backend.has_leader = CREATED_AT + 1, False
    with pytest.raises(Refused, match="ACL not found"):
        await tokens.resolve("secret")
