"""Which retransmissions make a link lossy."""

import random

import pytest

from node.agent.packet_loss import SAMPLES, Counts, PacketLoss


def lossy(samples, *, reconnects=False):
    meter = PacketLoss()
    total = Counts(0)
    for number, (segments, lost) in enumerate(samples):
        total = Counts(0, total.segments + segments, total.lost + lost)
        meter.record({"a": Counts(number, segments, lost) if reconnects else total})
    return bool(meter.report())


@pytest.mark.parametrize("reconnects", [False, True])
@pytest.mark.parametrize(("loss", "is_reported"), [(0.002, False), (0.05, True), (0.4, True)])
def test_random_loss(loss, is_reported, reconnects):
    rng = random.Random(1)
    for _ in range(20):
        samples = [(40, sum(rng.random() < loss for _ in range(40))) for _ in range(SAMPLES)]
        assert lossy(samples, reconnects=reconnects) == is_reported
        assert not lossy(samples + [(40, 0)] * SAMPLES, reconnects=reconnects)


def test_a_short_outage_is_not_loss():
    assert not lossy([(2, 0)] * 20 + [(5, 5)] * 3)
