"""The two policies that the mesh is compared with. They neither eject nor retry."""

import heapq
import itertools
import random

from tests.simulation.fleet.apps import Call, Result, Server, result_of
from tests.simulation.fleet.cases import Fleet


def round_robin(fleet: Fleet, calls: list[Call]) -> list[Result]:
    """Each caller takes the instances in turn, by weight."""
    servers = [Server(app, fleet) for app in fleet.apps]
    order = _turns(fleet)
    callers = [itertools.islice(itertools.cycle(order), caller, None) for caller in range(fleet.callers)]
    results = []
    for call in calls:
        app = next(callers[call.caller])
        results.append(result_of(call, app, servers[app].serve(call, call.at)))
    return results


def least_request(fleet: Fleet, calls: list[Call], seed: int) -> list[Result]:
    """Each caller draws two instances, and takes the one with fewer of its calls. As in Envoy, a draw can repeat."""
    draw = random.Random(f"least request {seed}").random
    servers = [Server(app, fleet) for app in fleet.apps]
    order = _turns(fleet)
    loads = [[0.0] * len(servers) for _ in range(fleet.callers)]
    in_flight: list[tuple[float, int, int]] = []
    results = []
    for call in calls:
        while in_flight and in_flight[0][0] <= call.at:
            _, caller, app = heapq.heappop(in_flight)
            loads[caller][app] -= 1
        load = loads[call.caller]
        first = order[int(draw() * len(order))]
        second = order[int(draw() * len(order))]
        app = second if load[second] / fleet.apps[second].weight < load[first] / fleet.apps[first].weight else first
        reply = servers[app].serve(call, call.at)
        load[app] += 1
        heapq.heappush(in_flight, (reply.at, call.caller, app))
        results.append(result_of(call, app, reply))
    return results


def _turns(fleet: Fleet) -> list[int]:
    """Return one round of instances. Each appears as often as its weight, at even distances."""
    turns = [((turn + 0.5) / app.weight, at) for at, app in enumerate(fleet.apps) for turn in range(app.weight)]
    return [at for _, at in sorted(turns)]
