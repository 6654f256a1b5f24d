"""A connection is replaced before a server could close it for its resets, and not while that server forgives them."""

from proxy.http.h2.flood_guard import SentResets


def after(resets: int, per_s: float, *, is_answered: bool = True) -> SentResets:
    sent = SentResets()
    for number in range(resets):
        sent.stream_opened()
        sent.record(1000 + number / per_s, is_answered=is_answered)
    return sent


def test_answered_streams_count_too() -> None:
    assert not after(800, per_s=1e6).risks_disconnection(open_streams=1)
    assert after(950, per_s=1e6).risks_disconnection(open_streams=1)


def test_the_open_streams_could_be_cancelled_as_well() -> None:
    assert after(800, per_s=1e6).risks_disconnection(open_streams=150)
    assert SentResets().risks_disconnection(open_streams=950)


def test_slow_resets_are_forgiven_no_faster_than_by_nghttp2() -> None:
    assert not after(10_000, per_s=25).risks_disconnection(open_streams=100)
    assert after(1000 * 40 // (40 - 33), per_s=40).risks_disconnection(open_streams=0)


def test_unanswered_streams_stay_below_the_limit_of_a_sidecar() -> None:
    assert after(200, per_s=1e6, is_answered=False).risks_disconnection(open_streams=0)
