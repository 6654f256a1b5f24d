"""The results of health checks."""

from node.api.client.subject import Params, Read, Subject, quote, switches
lazy from node.api.client.results import Check, HealthRow


class Health(Subject):
    """``api.health``."""

    def service(self, name: str, *, passing: bool = False) -> Read[list[HealthRow]]:
        """The instances of a service, with their nodes and checks."""
        return self._read(f"/v1/health/service/{quote(name)}", switches("1", passing=passing))

    def proxies(self, service: str) -> Read[list[HealthRow]]:
        """The instances that accept mesh connections for a service."""
        return self._read(f"/v1/health/connect/{quote(service)}")

    def node_checks(self, node: str) -> Read[list[Check]]:
        """The checks of a node and of its instances."""
        return self._read(f"/v1/health/node/{quote(node)}")

    def service_checks(self, service: str) -> Read[list[Check]]:
        """The checks of a service's instances."""
        return self._read(f"/v1/health/checks/{quote(service)}")

    def checks(self, state: str = "any", params: Params = ()) -> Read[list[Check]]:
        """All checks in a state."""
        return self._read(f"/v1/health/state/{quote(state)}", params)
