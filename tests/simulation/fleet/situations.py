"""Ordinary situations, in which the mesh must do as well as the better of round robin and least request."""

from dataclasses import replace

from tests.simulation.fleet.cases import QUEUE, App, Fleet


def _fleet(*apps: App, rate: float, warm_s: float = 0, **fields: float) -> Fleet:
    fleet = Fleet(apps, rate, is_regular=True, when_full=QUEUE, serves_abandoned=True, timeout_s=4, disturbance_s=45)
    return replace(fleet, warm_s=warm_s, **fields)


_FAST = App(0.05)
_SLOW = App(0.05, fault="slow", degree=20)
_PAUSING = App(0.02, fault="pausing", degree=0.6)
_COLD = App(0.05, fault="cold", degree=10)
_UNEQUAL = _fleet(App(0.2, workers=2), App(0.2, workers=8), rate=30)
_QUEUING = App(0.05, workers=5, fault="slow", degree=60)
_SHARED_ERRORS = _fleet(
    _QUEUING, _FAST, rate=6, warm_s=20, is_tcp=True, shows_statuses=True, errors=0.6, errors_take_work=True
)

SITUATIONS = {
    "one of two becomes 8 times slower": _fleet(
        App(0.1, workers=4, fault="slow", degree=8), App(0.1, workers=4), rate=16, warm_s=10
    ),
    "2 and 8 workers": _UNEQUAL,
    "2, 2 and 8 workers": _fleet(App(0.2, workers=2), App(0.2, workers=2), App(0.2, workers=8), rate=42),
    "one of two takes 1 s instead of 50 ms": _fleet(_SLOW, _FAST, rate=20),
    "two of four take 1 s instead of 50 ms": _fleet(_SLOW, _SLOW, _FAST, _FAST, rate=20),
    "two with garbage collection pauses": _fleet(_PAUSING, replace(_PAUSING, delay_s=1.8), rate=20),
    "a rolling deploy of two that start cold": _fleet(_COLD, replace(_COLD, delay_s=15), rate=20, warm_s=10),
    "single workers, and 5% of the calls are expensive": _fleet(
        *[App(0.04, workers=1)] * 3, rate=25, expensive=0.05, timeout_s=20
    ),
    "an outage of 3 s while one of three hangs": _fleet(App(0.05, fault="hung"), _FAST, _FAST, rate=10, outage_s=3),
    "an outage of 3 s while one of two is slow": _fleet(_SLOW, _FAST, rate=10, outage_s=3),
    "one of two is slow, and all fail 5% of the calls": _fleet(_SLOW, _FAST, rate=20, errors=0.05, warm_s=10),
    "one of two is slow, with ten callers": _fleet(_SLOW, _FAST, rate=20, callers=10),
    "one of two is slow, at two calls per second": _fleet(_SLOW, _FAST, rate=2, disturbance_s=120),
    "2 and 8 workers, and all fail 5% of the calls": replace(_UNEQUAL, errors=0.05, rate=34),
    "2 and 8 workers, with four callers": replace(_UNEQUAL, callers=4),
    "2 and 8 workers, over TCP": replace(_UNEQUAL, is_tcp=True),
    "one of two is slow over TCP, and all respond with 500 to 60% of the calls": _SHARED_ERRORS,
    "one of three is slow over TCP, and all respond with 500 to 30% of the calls": replace(
        _SHARED_ERRORS, apps=(_QUEUING, _FAST, _FAST), rate=12, errors=0.3
    ),
    "2 and 8 workers that reject calls when they are full": replace(_UNEQUAL, when_full=503),
}
