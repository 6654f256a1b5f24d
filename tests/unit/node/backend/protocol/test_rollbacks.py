"""Which writes a backup and a cluster have in common."""

import pytest

from node.backend.protocol.rollbacks import Rollback, Rollbacks, decode_rollbacks, last_common_index

RECOVERY = Rollback(40, "a", "b")
RESTORE = Rollback(30, "a", "a", "first")


def state(cluster_id, *rollbacks):
    return Rollbacks(cluster_id, rollbacks)


@pytest.mark.parametrize(
    ("backup", "current", "expected"),
    [
        pytest.param(state("a"), state("a"), 50, id="no rollback"),
        pytest.param(state("a"), state("b", RECOVERY), 40, id="the recovery has lost writes"),
        pytest.param(state("a"), state("b", Rollback(60, "a", "b")), 50, id="it has lost only later ones"),
        pytest.param(state("b", RECOVERY), state("b", RECOVERY), 50, id="the backup is from after it"),
        pytest.param(state("a"), state("c", RECOVERY, Rollback(70, "b", "c")), 40, id="two recoveries"),
        pytest.param(state("a"), state("a", RESTORE), 30, id="an older backup was restored"),
        pytest.param(state("a", RESTORE), state("a", Rollback(45, "a", "a", "x")), 30, id="that was undone"),
        pytest.param(state("a", RESTORE), state("a", Rollback(30, "a", "a", "x")), 30, id="that was repeated"),
        pytest.param(state("b", RECOVERY), state("a"), 40, id="the replaced cluster runs again"),
        pytest.param(state(""), state("b", RECOVERY), 40, id="the backup has no cluster ID"),
        pytest.param(state("a"), state("b"), None, id="a recovery without a record"),
        pytest.param(state("a"), state("c", RECOVERY), None, id="such a recovery after a recorded one"),
        pytest.param(state("a"), state("c", Rollback(70, "b", "c")), None, id="and before one"),
        pytest.param(state("c", RECOVERY), state("c", RECOVERY), 50, id="the backup is from after both"),
    ],
)
def test_the_last_common_index_with_a_backup_at_50(backup, current, expected):
    assert last_common_index(backup, 50, current) == expected


@pytest.mark.parametrize("value", [None, b"", b"{", b"[1]"])
def test_a_value_that_no_server_wrote_counts_as_no_record(value):
    assert decode_rollbacks(value) == ()
