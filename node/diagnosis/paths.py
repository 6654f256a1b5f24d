"""Selects the problems of ``lictor status`` that lie on one path, so that ``lictor why`` reports them too."""

from __future__ import annotations

from collections.abc import Container, Iterable

from node.diagnosis.instance_status import Reason
from node.diagnosis.objects import LISTENER, object_id
from node.diagnosis.problems import INFO, Problem
from node.diagnosis.why import CAUSES
from raftstate.chain.ingress_paths import IngressPath


def objects_on(path: IngressPath) -> tuple[str, str]:
    """Return the IDs of an ingress path's listener and route."""
    return object_id(LISTENER, path.gateway, path.listener or f"port {path.port}"), object_id(
        *path.route.split(" ", 1)
    )


def problem_at(problems: Iterable[Problem], gateway: str, objects: Container[str]) -> Reason | None:
    """Return the first failure at a gateway's listeners or routes that is not specific to one destination."""
    at_gateway = (item for item in problems if item.object in objects and item.service == gateway)
    return _first(item for item in at_gateway if item.cause != "certificate")  # that depends on the hostname


def problem_between(problems: Iterable[Problem], source: str, services: Container[str]) -> Reason | None:
    """Return the first problem that makes calls from ``source`` to one of these services fail."""
    return _first(item for item in problems if item.service in services and source in (*item.callers, item.source))


def _first(problems: Iterable[Problem]) -> Reason | None:
    problem = next((item for item in problems if item.level < INFO), None)
    if problem is None:
        return None
    return Reason(problem.cause if problem.cause in CAUSES else "errors", problem.text, problem.remedy)
