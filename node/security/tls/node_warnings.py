"""A node's operator warnings: certificate expiry, and clock skew, which can make certificates invalid."""

from __future__ import annotations

import logging

from node.security.tls.renewal import CertificateRenewal
from node.security.tls.wrong_datacenter import WrongDatacenter

log = logging.getLogger("lictor.node")

OFFSET_S_MAX = 300.0
"""Certificates are backdated by this much (`node.security.ca.signing.SKEW`)."""


class HostClock:
    """The clock of one host. Times in seconds since the epoch."""

    def __init__(self, node: str = "") -> None:
        self.node = node
        self.offset_s = 0.0
        """Positive: this host's clock is ahead."""
        self.warning = ""

    def compare(self, server_s: float, sent_s: float, received_s: float) -> None:
        """Record a server's time, from a call that started and finished at these local times."""
        self.offset_s = (sent_s + received_s) / 2 - server_s
        skewed = abs(self.offset_s) > OFFSET_S_MAX
        if skewed and not self.warning:
            direction = "ahead of" if self.offset_s > 0 else "behind"
            self.warning = (
                f"the clock of {self.node} is {abs(self.offset_s):.0f} s {direction} the servers': other hosts will "
                "reject the certificates of its services, and it will reject theirs; synchronize its clock with NTP"
            )
            log.warning("%s", self.warning)
        elif not skewed and self.warning:
            self.warning = ""
            log.info("the clock of %s agrees with the servers' again", self.node)

    def reset(self) -> None:
        """Forget the last comparison. The leader makes none: the others compare their clocks with its own."""
        self.offset_s = 0.0
        self.warning = ""


class NodeWarnings:
    """Combines the certificate's and the clock's warnings."""

    def __init__(self, renewal: CertificateRenewal, clock: HostClock) -> None:
        self._renewal = renewal
        self._clock = clock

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
