"""The archive and the .rpm under systemd, on a host without Python."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.system.machines import Machine, Machines

AGENT_PYTHON = "readlink /proc/$(systemctl show --value -p MainPID lictor-agent)/exe"


@pytest.fixture
def machine(debian: Path) -> Iterator[Machine]:
    with Machines(debian) as machines:
        machine = machines.add("server-1")
        machine.shell("rm -r /usr/bin/python3* /usr/lib/python3*")
        yield machine


def check_upgrade_and_removal(machine: Machine, *, upgrade: str, remove: str) -> None:
    machine.shell("lictor kv put greeting hello; lictor setup dns")
    machine.shell("echo '# mine' >>/etc/default/lictor")
    before = machine.shell(AGENT_PYTHON).stdout
    machine.shell(upgrade)
    assert machine.shell(AGENT_PYTHON).stdout != before
    assert machine.read("/etc/default/lictor").endswith(b"# mine\n")
    assert not machine.shell(r"find /opt/lictor ! -type l \( ! -user root -o -perm /022 \)").stdout

    machine.shell("rm -r lictor-*")
    machine.reboot()
    assert machine.wait_for("lictor kv get greeting") == "hello\n"

    machine.shell(remove)
    assert not machine.shell("pgrep -au lictor", check=False).stdout
    assert not machine.shell("find /opt /usr /etc/systemd -name '*lictor*'").stdout
    assert machine.shell("ls /var/lib/lictor/tls").stdout


def test_setup_installs_the_archive(machine: Machine, packages: Path) -> None:
    machine.upload(*packages.glob("*-linux-*.tar.gz"))
    machine.shell("tar -xf lictor-*.tar.gz; chown -R nobody lictor-*/; mkdir -p /opt/lictor/bin")
    assert "another installation" in machine.shell("lictor-*/bin/lictor setup install", check=False).stderr
    machine.shell("rm -r /opt/lictor; umask 077; lictor-*/bin/lictor setup server")
    check_upgrade_and_removal(
        machine, upgrade="lictor-*/bin/lictor setup install", remove="lictor setup install -remove"
    )


def test_the_rpm(machine: Machine, packages: Path) -> None:
    machine.upload(*packages.glob("*.rpm"))
    machine.shell("rm /usr/bin/deb-systemd-invoke; rpm --install --nodeps lictor-*.rpm; lictor setup server")
    assert "not from the archive" in machine.shell("lictor setup install -remove", check=False).stderr
    check_upgrade_and_removal(machine, upgrade="rpm --reinstall --nodeps lictor-*.rpm", remove="rpm --erase lictor")
