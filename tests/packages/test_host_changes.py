"""Hosts under systemd that get another address or name, or are cloned."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.system.machines import Machine, Machines


@pytest.fixture(scope="module")
def machines(installed: Path) -> Iterator[Machines]:
    with Machines(installed) as machines:
        for name in ("server-1", "api", "clone"):
            machines.add(name)
        machines.type(
            "server-1", "lictor setup server; lictor join-token create -services api >t; scp t api:; scp t clone:"
        )
        machines.type("api", "lictor setup join -token-file t; lictor services add api")
        yield machines


def await_member(machines: Machines, name: str, machine: Machine) -> None:
    machines.by_name["server-1"].wait_for(f"lictor members | grep -E '^{name} +{machine.host.address}[: ].*alive'")


def assert_refused(clone: Machine, evidence: str) -> None:
    clone.shell("systemctl start lictor-agent", check=False)
    clone.wait_for("systemctl is-failed lictor-agent")
    clone.wait_for(f"journalctl -p err | grep 'is a copy of another.*{evidence}'")
    assert "setup join -rejoin" in clone.shell("lictor setup join", check=False).stderr


def test_a_clone_is_refused_until_it_joins_as_a_new_host(machines: Machines) -> None:
    original = machines.by_name["api"]
    clone = machines.by_name["clone"]
    original.wait_for("tar cf image.tar /var/lib/lictor")  # it fails if a file changes meanwhile
    clone.write("image.tar", original.read("image.tar"))
    clone.shell("tar xf image.tar -C /")
    assert_refused(clone, "another machine ID")
    clone.shell("timeout 120 systemctl start lictor-sidecar@api")  # it does not hold up a boot
    clone.shell("rm /var/lib/lictor/placement.json")  # as if the machine ID had been copied too
    assert_refused(clone, f"node api at {original.host.address}")
    assert "clone" not in machines.type("server-1", "lictor members")
    clone.shell("lictor setup join -rejoin -token-file t")
    await_member(machines, "clone", clone)
    await_member(machines, "api", original)
    machines.remove("clone")


def test_a_client_follows_its_address_and_its_hostname(machines: Machines) -> None:
    host = machines.by_name["api"]
    host.host.change_address()
    await_member(machines, "api", host)
    host.shut_down()
    host.host.change_address()
    (host.disk / "etc/hostname").write_text("renamed\n")
    host.boot()
    await_member(machines, "renamed", host)
    assert "renamed is running" in host.shell("lictor setup join; lictor services add api -tag v2").stdout


def test_a_server_follows_its_address_and_its_hostname(machines: Machines) -> None:
    server = machines.by_name["server-1"]
    server.shut_down()
    address = server.host.change_address()
    (server.disk / "etc/hostname").write_text("moved\n")
    server.boot()
    await_member(machines, "moved", server)
    assert f"moved is running as a server at {address}" in server.shell("lictor setup server").stdout
    machines.type("api", f"lictor setup join -join {address}:8300")
