"""A node's operator warnings: certificate expiry, and clock skew, which can make certificates invalid."""

import logging
import time

from node.security.tls.renewal import CertificateRenewal
from node.security.tls.wrong_datacenter import WrongDatacenter
from raftstate.clock import boot_clock

log = logging.getLogger("lictor.node")

OFFSET_S_MAX = 300.0
"""Certificates are backdated by this much (`node.security.ca.signing.SKEW`)."""


def describe_offset(offset_s: float) -> str:
    """Return the size of a clock's error, in days if it is large."""
    days = abs(offset_s) / 86400
    return f"{days:.0f} days" if days >= 2 else f"{abs(offset_s):.0f} s"


class HostClock:
    """The clock of one host. Times in seconds since the epoch."""

    def __init__(self, node: str = "") -> None:
        self.node = node
        self.warning = ""
        self._reported_s = 0.0
        """The offset in the warning, which is rewritten only after a jump."""
        self._names_servers = False
        self._servers_at_boot_s: float | None = None
        """The servers' time minus `boot_clock`, which a jump of this host's clock does not change."""

    def servers_time_s(self) -> float:
        """Return the servers' median time; this host's own until the first comparison."""
        return time.time() if self._servers_at_boot_s is None else self._servers_at_boot_s + boot_clock()

    def compare(self, server_s: float, sent_s: float, received_s: float, jump_s: float = 0.0) -> None:
        """Record the servers' median time, from a call that started and finished at these local times.

        ``jump_s``: by how much the clock of the server that responded has jumped. A difference alone does not show
        which side is wrong.
        """
        offset_s = (sent_s + received_s) / 2 - server_s
        self._servers_at_boot_s = received_s - offset_s - boot_clock()
        names_servers = abs(offset_s + jump_s) <= OFFSET_S_MAX
        if abs(offset_s) <= OFFSET_S_MAX:
            self._report("")
        elif abs(offset_s - self._reported_s) > OFFSET_S_MAX or (names_servers and not self._names_servers):
            self._names_servers = names_servers
            difference = self._describe_jump(jump_s) if names_servers else self._describe_skew(offset_s)
            self._report(f"{difference}: hosts whose clocks differ may reject each other's certificates", offset_s)

    def _describe_skew(self, offset_s: float) -> str:
        direction = "ahead of" if offset_s > 0 else "behind"
        return f"the clock of {self.node} is {describe_offset(offset_s)} {direction} the servers'"

    def _describe_jump(self, jump_s: float) -> str:
        jump = f"{'ahead' if jump_s > 0 else 'back'} by {describe_offset(jump_s)}"
        return f"the servers' clocks have jumped {jump}, but that of {self.node} has not"

    def dispute(self, difference: str) -> None:
        """Record that the servers' clocks have no median."""
        if not self.warning:
            self._report(f"{difference}, and no majority of the servers shows which is right; check each with `date`")

    def _report(self, warning: str, offset_s: float = 0.0) -> None:
        if warning:
            log.warning("%s", warning)
        elif self.warning:
            log.info("the clock of %s agrees with the servers' again", self.node)
        self.warning = warning
        self._reported_s = offset_s


class NodeWarnings:
    """Combines the certificate's and the clock's warnings."""

    def __init__(self, renewal: CertificateRenewal, clock: HostClock) -> None:
        self._renewal = renewal
        self.clock = clock

    def warnings(self) -> dict[str, str]:
        """Return the text of each possible warning by name; a text is empty if that warning does not apply."""
        certificate = self._renewal.warning
        if certificate and self._renewal.failure:
            certificate += f". Its renewal fails: {self._renewal.failure}"
        return {"certificate": certificate, "clock": self.clock.warning}

    def wrong_datacenter(self) -> WrongDatacenter | None:
        """Return the error if the certificate is for another datacenter.

        It is not among the `warnings`, whose health checks remove the node's services from ``?passing`` queries.
        """
        return self._renewal.wrong_datacenter

    def certificate_expires_at(self) -> float:
        """Return when the node's certificate expires, in seconds since the epoch."""
        return self._renewal.expires_at.timestamp()
