"""Detecting write gaps in a chaos run, and attributing them to faults."""

from cli.local.chaos.history import READ, WRITE, Fault, History, Operation
from cli.local.chaos.report import describe, write_gaps


def history(
    *returned_s: float, faults: tuple[Fault, ...] = (), tried_s: float = 20.0, duration_s: float = 20.0
) -> History:
    """A run with writes answered at these times, in which a client last tried something at `tried_s`."""
    operations = [Operation("c0", "k", WRITE, 0.0, at) for at in returned_s]
    operations.append(Operation("c1", "k", READ, tried_s))
    return History(1, duration_s, operations, list(faults), [])


def test_time_after_the_last_attempt_is_not_a_gap() -> None:
    one = history(1.0, 2.0, tried_s=5.0, duration_s=60.0)
    assert write_gaps(one)[0].length_s == 3.0


def test_an_unanswered_last_attempt_is_part_of_the_gap() -> None:
    """Clients that wait for one answer to the end try nothing more, and reads without an answer are not recorded."""
    one = history(1.0, 2.0, tried_s=5.0, duration_s=60.0)
    one.clients_stopped_s = 13.0
    assert write_gaps(one)[0].length_s == 11.0


def test_the_longest_gap_is_first_and_gaps_at_the_start_and_end_count() -> None:
    gaps = write_gaps(history(1.0, 2.0, 6.0, 19.0))
    assert [(gap.begin_s, gap.end_s) for gap in gaps[:2]] == [(6.0, 19.0), (2.0, 6.0)]
    assert write_gaps(history())[0].length_s == 20.0


def test_reads_and_writes_of_unknown_outcome_end_no_gap() -> None:
    one = history(1.0, 19.0)
    one.operations.append(Operation("c0", "k", READ, 9.0, 10.0))
    one.operations.append(Operation("c0", "k", WRITE, 9.0))
    assert write_gaps(one)[0].length_s == 18.0


def test_a_gap_is_attributed_to_the_faults_active_during_it() -> None:
    before, during = Fault("kill", ("a",), 0.0, 2.0), Fault("kill-all", ("a", "b", "c"), 4.5, 8.0)
    gap = write_gaps(history(5.0, 12.0, faults=(before, during)))[1]
    assert (gap.begin_s, gap.faults) == (5.0, (during,))
    assert gap.fault_free_s == 4.0
    assert "kill-all a, b, c 4.5-8.0 s" in describe(gap)


def test_recovery_time_is_the_longest_part_of_a_gap_without_a_fault() -> None:
    faults = (Fault("kill-all", ("a",), 1.0, 4.0), Fault("pause", ("a",), 5.0, 6.0), Fault("kill", ("b",), 5.5, 7.0))
    gap = write_gaps(history(1.0, 10.0, 19.5, faults=faults))[1]
    assert (gap.begin_s, gap.end_s) == (1.0, 10.0)
    assert gap.fault_free_s == 3.0  # 7 to 10, more than 4 to 5
    assert write_gaps(history(1.0, 10.0))[0].fault_free_s == 10.0
