"""Test how an application behaves under failure, in a real mesh. See ``docs/tasks/chaos-testing.md``.

This package drives the ``lictor`` program and the HTTP API. It imports none of Lictor's other packages, whose names
the tested project may use itself. Every pytest run loads `pytest_lictor.plugin`; the rest loads on first use.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pytest_lictor.endpoint import Endpoint, Response
    from pytest_lictor.explore.runs import Run
    from pytest_lictor.faults import Fault
    from pytest_lictor.members import Instance, Node, Service
    from pytest_lictor.mesh import Mesh
    from pytest_lictor.program import MeshError
    from pytest_lictor.traffic import Call, Traffic
    from pytest_lictor.verdict import ExplorationWarning

__all__ = [
    "Call",
    "Endpoint",
    "ExplorationWarning",
    "Fault",
    "Instance",
    "Mesh",
    "MeshError",
    "Node",
    "Response",
    "Run",
    "Service",
    "Traffic",
]
_MODULES = ("endpoint", "faults", "members", "mesh", "program", "traffic", "verdict", "explore.runs")
EXPLORATION_SECTION = "mesh exploration"
"""The title of an exploration's summary in pytest's report."""


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    modules = (import_module(f"{__name__}.{module}") for module in _MODULES)
    return next(getattr(module, name) for module in modules if hasattr(module, name))
