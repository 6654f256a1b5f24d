"""The test network itself, which every other test in this directory relies on."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.promises import eventually
from tests.support.system.hosts import IPV4, IPV6, Host, Network

SEND = "import socket, sys; socket.create_connection((sys.argv[1], 7), 0.5).recv(9)"
SERVE = """
import socket
server = socket.create_server(("", 7), family=socket.{family})
while True:
    server.accept()[0].send(b"here")
"""
ROUND_TRIP = """
import socket, sys, time
begun = time.monotonic()
socket.create_connection((sys.argv[1], 7))
print(time.monotonic() - begun)
"""


@pytest.fixture(params=[IPV4, IPV6], ids=["ipv4", "ipv6"])
def network(request: pytest.FixtureRequest) -> Iterator[Network]:
    with Network(request.param) as network:
        yield network


async def serving(network: Network, name: str) -> Host:
    """Add a host with a server on it."""
    host = network.add(name)
    family = "AF_INET6" if network.prefix == IPV6 else "AF_INET"
    host.start(sys.executable, "-c", SERVE.format(family=family))
    await eventually(lambda: reaches(host, host))
    return host


def reaches(source: Host, target: Host, address: str = "") -> bool:
    """Return whether a program on one host gets an answer from another."""
    return source.run(sys.executable, "-c", SEND, address or target.address, check=False).returncode == 0


async def test_hosts_are_partitioned_healed_readdressed_and_replaced(network: Network) -> None:
    a, b, c = [await serving(network, name) for name in "abc"]
    assert reaches(a, b)
    network.cut(a, b)
    assert not reaches(a, b)
    assert not reaches(b, a)
    assert reaches(a, c)
    network.cut(c)
    assert not reaches(a, c)
    assert not reaches(c, b)
    network.heal()
    assert all(reaches(one, other) for one, other in ((a, b), (b, a), (a, c), (c, b)))

    old = b.address
    new = b.change_address()
    assert new != old
    assert reaches(a, b)
    assert not reaches(a, b, old)

    network.remove(b)
    assert not b.directory.exists()
    assert not reaches(a, b)
    assert reaches(a, await serving(network, "b"))


async def test_a_link_is_delayed_in_both_directions() -> None:
    with Network(delay_ms=10) as network:
        a, b = [await serving(network, name) for name in "ab"]
        await eventually(lambda: reaches(a, b))
        assert float(a.run(sys.executable, "-c", ROUND_TRIP, b.address).stdout) >= 0.04
        network.cut(a)
        assert not reaches(a, b)


ABANDONED = """
import subprocess, time
from tests.support.system.hosts import Network
network = Network()
process = network.add("a").start("sh", "-c", "echo; exec sleep 600", stdout=subprocess.PIPE)
process.stdout.readline()  # the janitor finds only processes that have entered their namespace
print(network.name, network.directory, process.pid, flush=True)
time.sleep(600)
"""


def spaces() -> str:
    """Return the names of all network namespaces."""
    return subprocess.run(["ip", "netns", "list"], check=True, capture_output=True, text=True).stdout


def abandon_a_network() -> tuple[str, Path, Path]:
    """Kill a process that has a network. Return the network's name, its directory and a host's process in /proc."""
    with subprocess.Popen([sys.executable, "-c", ABANDONED], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        name, directory, pid = process.stdout.readline().split()
        assert name in spaces()
        process.kill()
    return name, Path(directory), Path("/proc", pid)


async def test_hosts_are_removed_after_the_test_process_was_killed() -> None:
    name, directory, process = abandon_a_network()
    await eventually(lambda: name not in spaces() and not directory.exists() and not process.exists())
