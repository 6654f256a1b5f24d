"""What a sidecar spends on deciding one request: with intentions enforced, and in the modes that note requests.

    python -m benchmarks.authorize_request

Nobody pays for noting unless the service's configuration asks for it: ``enforce`` must cost what the policy costs.
"""

from __future__ import annotations

import time
import timeit

from proxy.admission.service import AppService
from proxy.authz import Request
from proxy.config.configuration import Configuration
from proxy.net.tasks import Tasks
from proxy.telemetry.metrics import Metrics
from raftstate.model.identity import Identity
from raftstate.model.intention import MODES, HTTPMatch, Intention, Permission
from raftstate.model.sidecar import SidecarSelf, SidecarUpdate

REQUESTS = 50_000
REPEATS = 10
WEB = Identity("web", "web-1")
ME = SidecarSelf("api-1-proxy", "api", "api-1", "n", "dc1", "t.consul", "127.0.0.1", 1, "127.0.0.1", 2, "http")


def microseconds(mode: str) -> tuple[float, float]:
    """Return the least time for a decision in this mode, and for the policy's part of it."""
    config = Configuration()
    allowed = Intention("web", "api", permissions=(Permission("allow", HTTPMatch(path_prefix="/")),))
    config.apply(SidecarUpdate(1, self=ME, intentions=(allowed,), default_allow=False, mode=mode))
    service = AppService(config, Metrics(), Tasks("benchmark"))
    service.authorize(WEB)
    policy = config.policy
    assert policy is not None

    def whole() -> None:
        service.authorize_request(WEB, Request("GET", "/orders/7"))

    def part() -> None:
        policy.decide_request(WEB, "api", "api-1", Request("GET", "/orders/7"))

    least = [
        min(timeit.repeat(run, timer=time.process_time, number=REQUESTS, repeat=REPEATS)) / REQUESTS * 1e6
        for run in (whole, part)
    ]
    return least[0], least[1]


def main() -> None:
    """Print a line for each mode."""
    for mode in MODES:
        whole, part = microseconds(mode)
        print(f"{mode:8} {whole:6.2f} µs a request, of which the policy takes {part:.2f} µs")


if __name__ == "__main__":
    main()
