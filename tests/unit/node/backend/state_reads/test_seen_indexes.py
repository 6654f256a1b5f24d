"""Which writes and reads make a node look up its tokens again."""

import pytest

from node.backend.protocol.wire import ACL_COMMANDS
from node.backend.state_reads.seen_indexes import SeenIndexes


def required(seen):
    return seen.required_for("kv.get"), seen.required_for("acl.resolve")


def test_only_a_write_that_may_change_permissions_outdates_tokens():
    seen = SeenIndexes()
    for index, command in enumerate([*ACL_COMMANDS, "Batch", "acl.write"], start=1):
        seen.record_write(command, index)
        seen.record_write("KVCas", 100)
        assert required(seen) == (100, index)


@pytest.mark.parametrize(
    ("query", "is_blocking", "for_tokens"),
    [("kv.get", False, 0), ("kv.get", True, 7), ("health.service", False, 7), ("acl.token", False, 7)],
)
def test_a_token_must_be_as_new_as_the_rows_that_it_is_checked_against(query, is_blocking, for_tokens):
    seen = SeenIndexes()
    for index in (7, 3):
        seen.record_read(query, index, is_blocking=is_blocking)
    assert required(seen) == (7, for_tokens)
