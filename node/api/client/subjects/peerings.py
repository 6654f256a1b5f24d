"""Peerings, and the services that they share."""

from collections.abc import Mapping
from typing import cast

from node.api.client.subject import Body, Read, Subject, quote
lazy from node.api.client.results import ExportedServiceRow, GeneratedToken, ImportedServiceRow, PeeringRow


class Peerings(Subject):
    """``api.peerings``."""

    def all(self) -> Read[list[PeeringRow]]:
        """All peerings."""
        return self._read("/v1/peerings")

    def by_name(self, name: str) -> Read[PeeringRow]:
        """One peering."""
        return self._read(f"/v1/peering/{quote(name)}")

    def generate_token(self, body: Body) -> GeneratedToken:
        """Create the token with which another cluster establishes a peering."""
        return cast("GeneratedToken", self._call("POST", "/v1/peering/token", body))

    def establish(self, name: str, token: str, meta: Mapping[str, str]) -> None:
        """Peer with the cluster that has generated a token."""
        self._sender.write("POST", "/v1/peering/establish", {"PeerName": name, "PeeringToken": token, "Meta": meta})

    def delete(self, name: str) -> None:
        """Delete a peering."""
        self._sender.write("DELETE", f"/v1/peering/{quote(name)}")

    def exported_services(self) -> Read[list[ExportedServiceRow]]:
        """The services that peers may call."""
        return self._read("/v1/exported-services")

    def imported_services(self) -> Read[list[ImportedServiceRow]]:
        """The services of peers."""
        return self._read("/v1/imported-services")
