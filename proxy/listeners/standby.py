"""Upstream ports on which the sidecar of another instance of the same service is listening.

During a blue/green deployment, both apps call through the sidecar that has the port. The other sidecar takes the port
over as soon as it is free.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager

from proxy.errors import PortUnavailable


@contextmanager
def unless_standby(port: int, standby_ports: Collection[int]) -> Iterator[None]:
    """Let a failure to bind a port propagate, unless it is a standby port."""
    try:
        yield
    except PortUnavailable:
        if port not in standby_ports:
            raise
