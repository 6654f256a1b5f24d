"""Detects and describes a node certificate that was issued for another datacenter.

A single server works with such a certificate, so it only causes a warning. Other nodes and datacenters reject it.
"""

import re
import shlex
from collections.abc import Iterable

from node.config.settings import ROLES
from node.errors import PkiError

_NODE_NAME = re.compile(rf"([\w.-]+?)\.({'|'.join(ROLES)})\.([\w.-]+)\.lictor", re.ASCII)


class WrongDatacenter(PkiError):
    """A node's certificate names another datacenter than the node's own."""

    def __init__(self, node: str, role: str, certified: str, expected: str) -> None:
        self.node = node
        self.cause = f"the certificate of {role} {node} is for datacenter {certified}, not {expected}"
        command = shlex.join(["lictor", "tls", "cert", "create", "-node", node, "-role", role, "-dc", expected])
        self.remedy = f"replace the certificate and restart {node}. On the host with its ca-key.pem, run: {command}"
        super().__init__(f"{self.cause}: {self.remedy}")


def wrong_datacenter(names: Iterable[str], datacenter: str) -> WrongDatacenter | None:
    """Return the error for a certificate with these DNS names if they belong to a node of another datacenter."""
    names = set(names)
    for match in filter(None, map(_NODE_NAME.fullmatch, names)):
        node, role, certified = match.groups()
        if certified != datacenter and names == {match[0], f"{role}.{certified}.lictor"}:
            return WrongDatacenter(node, role, certified, datacenter)
    return None
