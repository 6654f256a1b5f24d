"""A node's operator warnings: certificate expiry and clock skew."""

from __future__ import annotations

from node.tls.clock import HostClock
from node.tls.renewal import CertificateRenewal
from node.tls.wrong_datacenter import WrongDatacenter


class NodeWarnings:
    """Combines the certificate's and the clock's warnings."""

    def __init__(self, renewal: CertificateRenewal, clock: HostClock) -> None:
        self._renewal, self._clock = renewal, clock

    def warnings(self) -> dict[str, str]:
        """Return the text of each possible warning by name; a text is empty if that warning does not apply."""
        return {"certificate": self._renewal.warning, "clock": self._clock.warning}

    def wrong_datacenter(self) -> WrongDatacenter | None:
        """Return the error if the certificate is for another datacenter.

        It is not among the `warnings`, whose health checks remove the node's services from ``?passing`` queries.
        """
        return self._renewal.wrong_datacenter

    def certificate_expires_at(self) -> float:
        """Return when the node's certificate expires, in seconds since the epoch."""
        return self._renewal.expires_at.timestamp()
