"""The status that a terminating gateway reports for one external service, and the schedule of its probes. Pure."""

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from raftstate.model.proxy.external import ExternalEndpoint, ExternalState
from raftstate.model.values.address import host_port

PROBE_INTERVAL_S = 600.0
"""How often the certificate of a service with TLS is inspected."""
RETRY_INTERVAL_S = 15.0
"""How soon a service that was unreachable is probed again."""


class ExternalStatus:
    """Keeps :attr:`state` up to date, so that reporting an unchanged service costs nothing."""

    def __init__(self, service: str) -> None:
        self._state = ExternalState(service)
        self.on_change: Callable[[], None] = lambda: None
        """Called after :attr:`state` or :attr:`config_error` has changed."""
        self.config_error = ""
        """Why the TLS settings cannot be used; empty if they can."""
        self._connect_error = ""
        self._probe_at = 0.0

    @property
    def state(self) -> ExternalState:
        """What the gateway reports."""
        return self._state

    @state.setter
    def state(self, state: ExternalState) -> None:
        self._state = state
        self.on_change()

    @property
    def unreachable(self) -> bool:
        """Whether the last attempt to reach an endpoint failed."""
        return bool(self._connect_error)

    def reset(self, *, tls: bool) -> None:
        """Discard the status recorded under the previous TLS settings."""
        self.config_error = self._connect_error = ""
        self.state = ExternalState(self.state.service, self.state.endpoints, tls)
        self._probe_at = 0.0

    def set_endpoints(self, endpoints: Sequence[ExternalEndpoint]) -> None:
        """Record the configured endpoints."""
        self.state = replace(
            self.state, endpoints=tuple(host_port(endpoint.host, endpoint.port) for endpoint in endpoints)
        )

    def set_certificate(self, names: tuple[str, ...], expires: float) -> None:
        """Record the server's certificate; ``expires`` is Unix time."""
        self.state = replace(self.state, names=names, expires=expires)

    def set_config_error(self, error: str) -> None:
        """Record the outcome of loading the TLS files, and make the next probe due immediately."""
        self.config_error, self._probe_at = error, 0.0
        self._set_connect_error("")

    def failed(self, error: str, now: float) -> None:
        """Record that no endpoint could be reached."""
        self._set_connect_error(error)
        self._probe_at = min(self._probe_at, now + RETRY_INTERVAL_S)

    def succeeded(self) -> None:
        """Record that an endpoint was reached."""
        if self._connect_error:
            self._set_connect_error("")

    def _set_connect_error(self, error: str) -> None:
        self._connect_error = error
        self.state = replace(self.state, error=self.config_error or error)

    def start_probe(self, now: float) -> bool:
        """Return whether a probe is due, and if so, schedule the next."""
        if now < self._probe_at or self.config_error or not (self._connect_error or self.state.tls):
            return False
        self._probe_at = now + PROBE_INTERVAL_S
        return True
