"""What a caller has cost is remembered for a bounded time, and for a bounded number of callers."""

import pytest

from node.backend.fairness import usage
from node.backend.fairness.usage import PERIOD_S, Ledger, Party, Usage
from tests.support.timing.virtual_time import VirtualClock

PARTY = Party("n1", "t1", "kv.list")


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> VirtualClock:
    monkeypatch.setattr(usage, "time", clock := VirtualClock())
    return clock


def test_usage_counts_for_two_periods(clock: VirtualClock) -> None:
    ledger = Ledger()
    ledger.of(PARTY).requests += 1
    clock.sleep(PERIOD_S)
    ledger.of(PARTY).requests += 2
    assert ledger.recent() == ledger.recent() == {PARTY: Usage(3)}
    clock.sleep(PERIOD_S)
    assert ledger.recent() == {PARTY: Usage(2)}


def test_nothing_remains_after_idling(clock: VirtualClock) -> None:
    ledger = Ledger()
    ledger.of(PARTY).requests += 1
    clock.sleep(2 * PERIOD_S)
    assert ledger.recent() == {}


def test_the_cheapest_callers_are_forgotten_first(clock: VirtualClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usage, "PARTIES_MAX", 8)
    ledger = Ledger()
    ledger.of(PARTY).cpu_s += 5
    for number in range(100):
        ledger.of(PARTY._replace(accessor=str(number))).cpu_s += 1
        assert len(ledger.recent()) <= 8
    assert ledger.recent()[PARTY].cpu_s == 5
