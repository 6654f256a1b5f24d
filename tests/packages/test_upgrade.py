"""From the previous release's package to this one under traffic, followed by the loss of the server and a restore."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from node.version import LICTOR_VERSION
from tests.support.system.machines import Machine, Machines

CALL = "curl -fsS --max-time 60 localhost:21000/greeting"
TRAFFIC = f"until [ -e /run/stop ]; do {CALL} >>/run/calls 2>&1; sleep 0.1; done"
WORKERS = "pgrep -u lictor -f proxy.workers.worker"


@pytest.fixture(scope="module")
def machines(debian: Path, last_package: Path) -> Iterator[Machines]:
    """``web`` calls ``api``, which runs on the server. Both hosts have edited the package's configuration files."""
    with Machines(debian) as machines:
        for name in ("server-1", "web"):
            install(machines.add(name), last_package)
        machines.type("every host", "echo '# mine' | tee -a /etc/default/lictor /etc/logrotate.d/lictor")
        server = """
            lictor setup server
            echo hello >/srv/greeting
            systemd-run --property=DynamicUser=yes python3 -m http.server -b 127.0.0.1 -d /srv 8080
            lictor services add api -port 8080
            lictor intentions create web api
            lictor join-token create -services web,pool >join.token && scp join.token web:
        """
        client = """
            lictor setup join -token-file join.token
            lictor services add web -upstream api:21000
            echo 'SIDECAR_OPTIONS="-workers 2"' >>/etc/default/lictor
            lictor services add pool -port 8081
        """
        machines.type("server-1", server)
        machines.type("web", client)
        machines.by_name["web"].wait_for(CALL)
        yield machines


def install(machine: Machine, package: Path) -> None:
    """A prompt would fail, because the standard input is empty."""
    machine.upload(package)
    machine.shell(f"apt-get install -y ./{package.name}")


def reload(machine: Machine, service: str) -> None:
    machine.shell(f"systemctl reload lictor-sidecar@{service}")
    process = f"/proc/$(systemctl show --value -p MainPID lictor-sidecar@{service})"
    machine.wait_for(f"[ {process}/exe -ef /opt/lictor/snapshots/current/libexec/python3 ]")
    assert machine.shell(f"readlink {process}/exe").stdout.startswith("/opt/lictor/snapshots/")


def test_an_unattended_upgrade_fails_no_call(machines: Machines, packages: Path) -> None:
    web = machines.by_name["web"]
    web.shell(f"systemd-run --unit=traffic sh -c '{TRAFFIC}'")
    for name, service in (("server-1", "api"), ("web", "web")):
        machine = machines.by_name[name]
        install(machine, *packages.glob("*.deb"))
        machine.shell("grep mine /etc/default/lictor; grep mine /etc/logrotate.d/lictor")
        machines.by_name["server-1"].wait_for(f"lictor members | grep '^{name} .*alive.*{LICTOR_VERSION}'")
        reload(machine, service)
        web.shell(CALL)
    web.shell("touch /run/stop")
    web.wait_for("! systemctl is-active traffic")
    assert set(web.read("/run/calls").splitlines()) == {b"hello"}


def test_backups_run_the_new_version(machines: Machines) -> None:
    server = machines.by_name["server-1"]
    server.wait_for("systemctl is-active lictor-backup")
    backup = "/proc/$(systemctl show --value -p MainPID lictor-backup)"
    server.wait_for(f"readlink {backup}/exe | grep ^/opt/lictor/snapshots/")


def test_an_old_proxy_replaces_a_worker_with_its_own_python(machines: Machines) -> None:
    web = machines.by_name["web"]
    before = web.shell(WORKERS).stdout.split()
    web.shell(f"kill -9 {before[0]}")
    replacement = f"$({WORKERS} | grep -vxE '{'|'.join(before)}')"
    web.wait_for(f"grep -s 'snapshots/.*/msgspec/_core' /proc/{replacement}/maps")
    reload(web, "pool")


def test_the_upgraded_host_needs_no_python(machines: Machines) -> None:
    web = machines.by_name["web"]
    web.shell("lictor setup dns")
    web.shell("rm /usr/bin/python3*")
    web.reboot()
    assert web.wait_for(CALL) == "hello\n"
    assert web.wait_for("getent hosts api.service.consul").split()[0] == machines.by_name["server-1"].host.address


def test_a_new_server_is_restored_from_a_backup(machines: Machines, packages: Path) -> None:
    new = machines.add("server-2")
    install(new, *packages.glob("*.deb"))
    machines.type(
        "server-1", "lictor snapshot save -encrypt backup.snap; scp backup.snap lictor-recovery.key server-2:"
    )
    machines.remove("server-1")
    new.shell("lictor setup server -restore backup.snap -recovery-file lictor-recovery.key")
    new.shell("""
        echo restored >/srv/greeting
        systemd-run --property=DynamicUser=yes python3 -m http.server -b 127.0.0.1 -d /srv 8080
        lictor services add api -port 8080
    """)
    web = machines.by_name["web"]
    web.shell(f"lictor setup join -join {new.host.address}:8300")
    assert web.wait_for(CALL) == "restored\n"
    web.wait_for(f"getent hosts api.service.consul | grep -w {new.host.address}")
