"""Which network namespace an app runs in, and which ports of the host it may reach."""

import re
import shlex
import socket
from dataclasses import dataclass

from proxy.transparent import tproxy
from proxy.transparent.network import DNS_PORT, OUTBOUND_PORT

PASS_PORTS_MAX = 64


@dataclass(frozen=True)
class NamespaceSettings:
    """Where the app runs: in a container, in the namespace at ``netns``, or else in a new namespace."""

    container: str = ""
    netns: str = ""
    pass_tcp: tuple[int, ...] = ()
    pass_udp: tuple[int, ...] = ()
    """Ports on the namespace's loopback that are relayed to the same ports on the host's."""
    address: str = ""
    """The instance's registered address."""

    @property
    def is_private(self) -> bool:
        """Whether the sidecar creates the namespace and starts the app in it."""
        return not (self.container or self.netns)

    @property
    def dns_port(self) -> int:
        """The port of the sidecar's resolver inside. A container may have its own use for port 53."""
        return tproxy.DNS_PORT if self.is_private else DNS_PORT

    def flags(self) -> str:
        """Return the flags that give these settings. The app's command is left out, because it may hold secrets."""
        passed = ",".join([*map(str, self.pass_tcp), *(f"{port}/udp" for port in self.pass_udp)])
        pass_flag = ["-pass", passed] if passed else []
        if self.container:
            return shlex.join(["-container", self.container, *pass_flag])
        if self.netns:
            return shlex.join(["-netns", self.netns, *pass_flag])
        return shlex.join(["-transparent", *pass_flag, "--", "CMD"])

    def describe(self) -> str:
        """Return the line that the sidecar prints at startup."""
        where = f"container {self.container}" if self.container else self.netns or "private"
        passed = ", ".join([*map(str, self.pass_tcp), *(f"{port}/udp" for port in self.pass_udp)])
        return f"{where}; the app calls NAME.service.consul" + (f", and host ports {passed}" if passed else "")

    def ports(self) -> list[tuple[int, int]]:
        """Return the socket types and ports that the sidecar listens on inside, without declared upstreams."""
        tcp = (OUTBOUND_PORT, self.dns_port, *self.pass_tcp)
        udp = (self.dns_port, *self.pass_udp)
        return [*((socket.SOCK_STREAM, port) for port in tcp), *((socket.SOCK_DGRAM, port) for port in udp)]


def parse_pass(text: str) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Return the TCP and the UDP ports in a list such as ``5432,8125/udp``. Raises ValueError."""
    ports: dict[str, set[int]] = {"tcp": set(), "udp": set()}
    for item in filter(None, map(str.strip, text.split(","))):
        match = re.fullmatch(r"([0-9]{1,5})(?:/(tcp|udp))?", item)
        if match is None or not 0 < int(match[1]) < 65536:
            raise ValueError(f"{item!r} is not PORT or PORT/udp")
        if int(match[1]) in (53, OUTBOUND_PORT, DNS_PORT):
            raise ValueError(f"port {match[1]} is reserved for the sidecar")
        ports[match[2] or "tcp"].add(int(match[1]))
    if sum(map(len, ports.values())) > PASS_PORTS_MAX:
        raise ValueError(f"there are more than {PASS_PORTS_MAX} ports")
    return tuple(sorted(ports["tcp"])), tuple(sorted(ports["udp"]))
