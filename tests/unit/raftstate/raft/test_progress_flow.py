"""How much a leader may send to one follower, and where it resumes."""

import pytest

from raftstate.raft.config import RaftConfig
from raftstate.raft.progress import Progress, SnapshotSend


def replicating(**limits: int) -> Progress:
    return Progress(RaftConfig(**limits), next=6, match=5, probing=False)


def accept(progress: Progress, index: int) -> None:
    progress.match = index
    progress.accepted(index)


def fill(progress: Progress) -> int:
    """Send single entries of 10 bytes while that is allowed, and return how many."""
    count = 0
    while progress.can_send() and count < 100:
        progress.sent(progress.next, 10)
        count += 1
    return count


@pytest.mark.parametrize(
    "limit",
    [{"inflight_messages_max": 3}, {"inflight_entries_max": 3}, *({"inflight_bytes_max": size} for size in (21, 30))],
)
def test_each_limit_stops_the_pipeline_until_an_acknowledgement_or_a_probe_frees_it(limit: dict[str, int]) -> None:
    progress = replicating(**limit)
    assert fill(progress) == 3
    accept(progress, 6)
    assert fill(progress) == 1
    assert progress.rejected(8, candidate=6, confirmed_match=6)
    assert (fill(progress), progress.next) == (1, 7), "one probe at a time"
    accept(progress, 6)
    assert (fill(progress), progress.next) == (3, 10)


def test_a_late_acknowledgement_does_not_end_a_probe() -> None:
    progress = Progress(RaftConfig(), next=6)
    accept(progress, 4)
    assert (progress.probing, progress.next) == (True, 6)
    accept(progress, 8)
    assert (progress.probing, progress.probe_sent, progress.next) == (False, False, 9)


def test_only_the_rejection_of_an_append_in_flight_counts() -> None:
    def counted(*, probing: bool) -> list[int]:
        return [i for i in range(12) if Progress(RaftConfig(), next=9, probing=probing).rejected(i, 0, 5)]

    assert counted(probing=False) == [6, 7, 8]
    assert counted(probing=True) == [8]


@pytest.mark.parametrize(("hint", "resumes_at", "match"), [(0, 3, 2), (4, 5, 4), (20, 8, 6)])
def test_a_rejection_resumes_after_the_hint_but_keeps_what_is_confirmed(
    hint: int, resumes_at: int, match: int
) -> None:
    progress = Progress(RaftConfig(), next=9, match=6)
    assert progress.rejected(8, hint, confirmed_match=2)
    assert (progress.next, progress.match) == (resumes_at, match)


def test_a_check_follows_every_third_heartbeat_without_a_reply_to_the_data() -> None:
    def checks(heartbeats: int) -> list[int]:
        return [number for number in range(1, heartbeats + 1) if progress.is_check_due()]

    progress = replicating()
    assert checks(7) == [], "nothing is in flight"
    progress.sent(7, 10)
    assert checks(7) == [3, 6]
    accept(progress, 6)
    assert checks(4) == [3]
    progress.rejected(1, 0, 6)
    assert checks(4) == [3]


def sending(*chunks: bytes) -> SnapshotSend:
    return SnapshotSend(9, 1, b"", "", None, iter(chunks))


def test_no_entries_are_sent_beside_a_snapshot() -> None:
    progress = replicating()
    progress.snapshot = sending(b"a")
    assert not progress.can_send()


def test_a_snapshot_is_read_one_chunk_ahead_to_mark_its_end() -> None:
    assert sending().next_data() == (b"", True)
    send = sending(b"a", b"b", b"c")
    assert send.next_data() == (b"a", False)
    assert list(send.chunks) == [b"c"]


def test_chunks_are_kept_from_the_last_acknowledged_one() -> None:
    send = sending(b"a", b"b", b"c")
    chunks = [(b"a", False), (b"b", False), (b"c", True)]
    assert [send.next_data() for _ in range(3)] == chunks
    send.acknowledged(2)
    assert not send.rewind(0)
    assert (send.acked, send.finished) == (2, True)
    assert send.rewind(1)
    assert (send.acked, send.finished) == (1, False)
    assert [send.next_data() for _ in range(2)] == chunks[1:]
    send.reopen(iter([b"a", b"b", b"c"]), 0)
    assert [send.next_data() for _ in range(3)] == chunks
