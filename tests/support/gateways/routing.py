"""Routes requests by a listener's plan, without a proxy."""

import random

from proxy.clusters.balancer import Balancer
from proxy.message.head import RequestView
from proxy.message.headers import headers_of
from proxy.router.route import PlanRoute
from proxy.router.routes import Routing
from raftstate.model.proxy.plan import Plan


def balancers(plan: Plan) -> dict[str, Balancer]:
    return {id: Balancer(random.random) for id in plan.targets}


def routing(plan: Plan) -> Routing:
    return Routing(plan, balancers(plan), random.Random(1).random)


def take(table: Routing, path: str, host: str = "a.example", method: str = "GET") -> PlanRoute:
    return table.request(RequestView(method.encode(), path.encode(), headers_of([(b"host", host.encode())])))
