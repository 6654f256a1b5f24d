"""Test hosts: network namespaces on a private bridge, whose links can be cut, delayed and readdressed.

    with Network() as network:
        a, b = network.add("a"), network.add("b")
        b.start("python3", "-m", "http.server", "80")
        a.run("curl", f"http://{b.address}/")
        network.cut(a, b)
        network.heal()
        a.change_address()
        network.remove(b)

The bridge is also in a namespace with no route out, so no test packet reaches this machine's networks. Closing a
network removes its namespaces, processes and files. If the test process is killed, a watching shell (the *janitor*)
removes them.
"""

import http.client
import itertools
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path
from typing import Any, Self

import pytest

from tests.support.plugins.isolation import inside
from tests.support.promises import PATIENCE_S

IPV4, IPV6 = "192.0.2.", "2001:db8::"
"""What a network's addresses begin with: the ranges for documentation (RFC 5737, RFC 3849)."""
PREFIX_LENGTHS = {IPV4: 24, IPV6: 64}
BRIDGE = "type bridge stp_state 0 forward_delay 0 mcast_snooping 0"
ENDS_S = 10.0

FAULTS = """
add table bridge faults
add set bridge faults cut { type ifname . ifname; }
add chain bridge faults links { type filter hook forward priority 0; }
add rule bridge faults links iifname . oifname @cut drop
add chain bridge faults packets { type filter hook forward priority 0; }
"""

JANITOR = """
cat >/dev/null  # ends when the test process closes this pipe, or has ended
spaces() { ip netns list | cut -d' ' -f1 | grep "^$1-"; }
for space in $(spaces "$1"); do
    while pids=$(ip netns pids "$space") && [ -n "$pids" ]; do kill -9 $pids 2>/dev/null; done
done
for space in $(spaces "$1"); do ip netns delete "$space"; done
rm -rf "$2"
"""

DELAY_LINE = str(Path(__file__).with_name("delay_line.py"))

_numbers = itertools.count(1)


def require_hosts() -> None:
    """Skip the test if test hosts cannot be created. In CI, fail instead."""
    missing = [program for program in ("ip", "nft") if shutil.which(program) is None]
    if os.geteuid() != 0:
        reason = "test hosts are network namespaces: run the tests as root"
    elif missing:
        reason = f"test hosts need {', '.join(missing)} (Debian: iproute2 nftables)"
    else:
        tried = subprocess.run(["unshare", "--net", "true"], check=False, capture_output=True, text=True)
        if tried.returncode == 0:
            return
        reason = f"test hosts are network namespaces, and none can be made: {tried.stderr.strip()}"
    pytest.skip(reason)


class Space:
    """A network namespace, and the processes in it."""

    def __init__(self, name: str) -> None:
        self.space = name
        self._started: list[subprocess.Popen[Any]] = []
        subprocess.run(["ip", "netns", "add", name], check=True)
        self.ip("link set lo up")

    def ip(self, command: str) -> None:
        """Run an ``ip`` command in this namespace."""
        subprocess.run(["ip", "-netns", self.space, *command.split()], check=True)

    def command(self, *arguments: str) -> list[str]:
        """Return the command line that runs a program here."""
        return ["ip", "netns", "exec", self.space, *arguments]

    def run(self, *arguments: str, check: bool = True, **options: Any) -> subprocess.CompletedProcess[str]:
        """Run a program to completion. Unless `check` is False, a failure fails the test and shows the output."""
        done = subprocess.run(self.command(*arguments), check=False, text=True, **{"capture_output": True, **options})
        assert not check or done.returncode == 0, f"{' '.join(arguments)}: {done}"
        return done

    def start(self, *arguments: str, **options: Any) -> subprocess.Popen[Any]:
        """Start a program. Its output is discarded unless `stdout` or `stderr` is given."""
        quiet: dict[str, Any] = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
        process = subprocess.Popen(self.command(*arguments), **{**quiet, **options})
        self._started.append(process)
        return process

    def kill_all(self) -> None:
        """Kill every process in this namespace, simulating a power failure."""
        listing = ["ip", "netns", "pids", self.space]
        while pids := subprocess.run(listing, check=True, capture_output=True, text=True).stdout.split():
            for pid in pids:
                try:
                    os.kill(int(pid), signal.SIGKILL)
                except ProcessLookupError:
                    pass  # it has just ended
        self.reap()

    def reap(self) -> None:
        """Wait for the processes that `start` returned and that have been killed."""
        while self._started:
            with self._started.pop() as process:  # closes its pipes
                process.wait(ENDS_S)


class Host(Space):
    """One machine on the network, with one address and a directory of its own."""

    def __init__(self, network: Network, name: str, number: int) -> None:
        super().__init__(f"{network.name}-{name}-{number}")
        self.name = name
        self.network = network
        self.directory = network.directory / f"{name}-{number}"
        self.directory.mkdir()
        self.port = f"port{number}"
        """The bridge's interface that leads to this host."""
        self.address = ""

    def command(self, *arguments: str) -> list[str]:
        """Return the command line that runs a program here. A file ``hosts`` in the directory is its /etc/hosts."""
        names = self.directory / "hosts"
        if not names.exists():
            return super().command(*arguments)
        # `ip netns exec` gives each program mounts of its own.
        return super().command("sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', str(names), *arguments)

    @property
    def url_host(self) -> str:
        """The address as written in a URL or before a port, with IPv6 in brackets."""
        return f"[{self.address}]" if ":" in self.address else self.address

    def ask_agent(self, path: str, body: str | None = None, timeout_s: float = PATIENCE_S) -> tuple[int, str]:
        """Send a GET, or a PUT with a body, to this host's agent. Return the status and text, or 0 and "" for none.

        Use this for polling: starting curl costs far more CPU than the request does.
        """
        connection = http.client.HTTPConnection("127.0.0.1", 8500, timeout=timeout_s)
        with Path("/run/netns", self.space).open("rb") as namespace, inside(namespace.fileno()), closing(connection):
            try:
                connection.request("GET" if body is None else "PUT", path, body)
                response = connection.getresponse()
                return response.status, response.read().decode()
            except OSError, http.client.HTTPException:
                return 0, ""

    def agent_is_ready(self) -> bool:
        """Whether this host's agent is ready."""
        return self.ask_agent("/v1/status/ready")[0] == 200

    def change_address(self) -> str:
        """Switch to a new address, as with a new DHCP lease, and return it."""
        length = PREFIX_LENGTHS[self.network.prefix]
        old, self.address = self.address, self.network.new_address()
        if old:
            self.ip(f"address delete {old}/{length} dev eth0")
        at_once = " nodad" if ":" in self.address else ""
        self.ip(f"address add {self.address}/{length} dev eth0{at_once}")
        return self.address


class Network:
    """A bridge, and the hosts that are linked to it.

    `prefix` is `IPV4` or `IPV6`: each host has one address of that family. `delay_ms` is the one-way delay on each
    host's link, so a round trip between two hosts takes four times as long.
    """

    def __init__(self, prefix: str = IPV4, delay_ms: float = 0) -> None:
        require_hosts()
        self.prefix, self.delay_ms = prefix, delay_ms
        self.name = f"lictor-{os.getpid()}-{next(_numbers)}"
        self.directory = Path(tempfile.mkdtemp(prefix=f"{self.name}-"))
        self.hosts: dict[str, Host] = {}
        self._addresses = itertools.count(1)
        self._janitor = subprocess.Popen(
            ["sh", "-c", JANITOR, "sh", self.name, str(self.directory)], stdin=subprocess.PIPE, start_new_session=True
        )
        self._switch = Space(f"{self.name}-switch")
        self._switch.ip(f"link add br0 {BRIDGE}")
        self._switch.ip("link set br0 up")
        self._switch.run("nft", "-f", "-", input=FAULTS)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Kill every process of every host, and remove the hosts with their files."""
        self._janitor.communicate()
        for space in (*self.hosts.values(), self._switch):
            space.reap()

    def new_address(self) -> str:
        """Return an address that no host of this network has had."""
        return f"{self.prefix}{next(self._addresses)}"

    def add(self, name: str) -> Host:
        """Link a new host to the bridge. It may have the name of one that was removed."""
        number = next(_numbers)
        host = self.hosts[name] = Host(self, name, number)
        switch = self._switch
        switch.ip(f"link add {host.port} type veth peer name eth0 netns {host.space}")
        switch.ip(f"link set {host.port} up")
        if self.delay_ms:
            host.port = self._delay(host.port, number)
            # Like Linux's default, CUBIC, Reno does not pace packets. BBR adds a delay that varies by connection.
            host.run("sh", "-c", "echo reno > /proc/sys/net/ipv4/tcp_congestion_control")
        switch.ip(f"link set {host.port} master br0")
        host.ip("link set eth0 up")
        host.change_address()
        return host

    def _delay(self, port: str, number: int) -> str:
        """Put a delay between a host's link and the bridge. Return the interface that joins the bridge instead."""
        switch, near, far = self._switch, f"near{number}", f"far{number}"
        line = switch.start(sys.executable, "-IS", DELAY_LINE, near, far, str(self.delay_ms), stdout=subprocess.PIPE)
        assert line.stdout is not None
        assert line.stdout.readline(), "the TAP interfaces cannot be created: is /dev/net/tun available?"
        switch.ip(f"link add br{number} {BRIDGE}")
        for member in (port, near):
            switch.ip(f"link set {member} master br{number}")
        for interface in (f"br{number}", near, far):
            switch.ip(f"link set {interface} up")
        return far

    def cut(self, host: Host, *others: Host) -> None:
        """Drop every packet between a host and the named hosts, or all other hosts if none is named."""
        ports = [other.port for other in others or self.hosts.values() if other is not host]
        pairs = [f'"{host.port}" . "{port}", "{port}" . "{host.port}"' for port in ports]
        self._switch.run("nft", f"add element bridge faults cut {{ {', '.join(pairs)} }}")

    def drop(self, *matches: str) -> None:
        """Drop the packets that match any of these nftables expressions, instead of those of the last call."""
        ports = ", ".join(f'"{host.port}"' for host in self.hosts.values())
        rules = [f"add rule bridge faults packets iifname {{ {ports} }} {match} drop" for match in matches]
        self._switch.run("nft", "-f", "-", input="\n".join(["flush chain bridge faults packets", *rules, ""]))

    def limit(self, host: Host, mbit_per_s: int) -> None:
        """Limit the rate of the packets to a host, with a queue of about 30 ms."""
        self._switch.run(
            *f"tc qdisc add dev {host.port} root tbf rate {mbit_per_s}mbit burst 32k latency 25ms".split()
        )

    def heal(self) -> None:
        """Undo every `cut`."""
        self._switch.run("nft", "flush set bridge faults cut")

    def remove(self, host: Host) -> None:
        """Remove a host with its processes and files, as when a machine is lost."""
        del self.hosts[host.name]
        host.kill_all()
        subprocess.run(["ip", "netns", "delete", host.space], check=True)
        shutil.rmtree(host.directory)
