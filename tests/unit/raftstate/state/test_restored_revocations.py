"""A restore adds the current revocations to those of the backup."""

import pytest

from raftstate.state import commands as c
from tests.support.state.log import Log


def revoked(log: Log) -> list[tuple[str, str, str]]:
    return [(row.value, row.node, row.reason) for row in log.ask("connect.revocations").value]


@pytest.mark.parametrize("saved_level", [9, 10])
def test_a_restore_lifts_no_revocation(saved_level: int) -> None:
    source = Log(saved_level)
    source.do(c.Revoke("service", "lifted"))
    source.do(c.Revoke("service", "both", reason="first"))
    log = Log()
    log.do(c.Revoke("service", "both", reason="second"))
    log.do(c.RevokeOnNode("host-7", "web-1", ("0a",), "key copied"))
    index = log.ask("connect.revocations").index
    log.restore(source.backup())
    assert revoked(log) == [("0a", "host-7", "key copied"), ("both", "", "second"), ("lifted", "", "")]
    assert log.ask("connect.revocations").index > index
    assert log.do(c.Unrevoke("serial", "0a", "web-1"))


def test_until_the_upgrade_is_finalized_a_restore_has_the_result_of_older_servers() -> None:
    log = Log(level=9)
    backup = log.backup()
    log.do(c.Revoke("service", "web"))
    log.restore(backup)
    assert revoked(log) == []
