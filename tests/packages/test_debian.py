"""The Debian package under systemd, running every command of the installation and operations guides."""

import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from node.host.installation import commit
from node.version import LICTOR_VERSION
from tests.packages.artifacts import PYTHON
from tests.packages.guide_cluster import HOSTS, check_calls
from tests.packages.guides import INSTALLATION, steps
from tests.support.system.machines import Machines


def test_the_wheels_install_without_a_compiler_or_a_network(packages: Path, tmp_path: Path) -> None:
    subprocess.run([PYTHON, "-m", "venv", tmp_path], check=True)
    offline = ["unshare", "--net", "env", "-i", "PATH=/nonexistent"]
    pip = [tmp_path / "bin/pip", "install", "-q", "--no-compile", "--no-index", "--find-links", packages / "wheels"]
    subprocess.run([*offline, *pip, "lictor"], check=True)
    version = subprocess.run(
        [*offline, tmp_path / "bin/lictor", "version"], check=True, capture_output=True, text=True
    )
    assert "Data plane: compiled" in version.stdout


@pytest.fixture(scope="module")
def machines(installed: Path) -> Iterator[Machines]:
    with Machines(installed) as made:
        for name in HOSTS:
            made.add(name)
        yield made


@pytest.mark.smoke
def test_the_installation_guide_ends_in_a_working_call(machines: Machines) -> None:
    outputs = [machines.type(step.where, step.script) for step in steps(INSTALLATION)[1:]]
    assert "Hello from api" in outputs[-1]
    assert machines.by_name["web"].shell("curl -s http://localhost/etc/passwd").stdout == "Hello from api\n"
    address = machines.by_name["api"].host.address
    assert any(output.split()[-2:] == [address, "api.service.consul"] for output in outputs)
    for name in HOSTS:
        put = machines.by_name[name].shell("curl -s -X PUT -d x http://127.0.0.1:8500/v1/kv/key")
        assert "Permission denied" in put.stdout
    assert "may not run api" in machines.by_name["web"].shell("lictor services add api", check=False).stderr
    machines.type("every server", "timeout 60 sh -c 'until ls /var/lib/lictor-backup/*.snap; do sleep 0.2; done'")
    assert all(name in "".join(outputs) for name in HOSTS), "members are shown"
    logs = machines.type("server-1, server-2, server-3", "journalctl -u lictor-agent")
    assert "assigned the cluster id" not in logs, "a new cluster keeps the id of its founding"


def test_every_host_comes_back_after_a_reboot(machines: Machines) -> None:
    # The guide's application is a transient unit.
    machines.type("api", "cp /run/systemd/transient/api-app.service /etc/systemd/system/")
    running = "systemctl list-units --plain --no-legend --state=running 'lictor-*' | cut -d' ' -f1"
    for name, machine in machines.by_name.items():
        units = machine.shell(running).stdout.split()
        assert len(units) >= 2
        machine.reboot()
        for unit in units:
            machine.wait_for(f"systemctl is-active {unit}")
        if name == "api":
            machine.shell("systemctl start api-app")
        machines.by_name["server-1"].wait_for("lictor operator autopilot health")
        check_calls(machines)


def test_calls_work_after_the_guides_for_upgrade_and_restore(machines: Machines) -> None:
    for step in steps("tasks/rolling-upgrade.md"):
        if step.title == "Upgrade":  # `test_rollback` runs the whole page
            machines.type(step.where, step.script.replace("install -y", "install -y --reinstall"))
    check_calls(machines)
    backup, *restore = steps("tasks/backup-and-restore.md")
    machines.type(backup.where, backup.script)
    machines.type("server-1", "lictor intentions delete web api")
    machines.by_name["web"].wait_for("! curl -fs --max-time 10 localhost:21000")
    for step in restore:
        machines.type(step.where, step.script)
    check_calls(machines)
    machines.by_name["server-1"].wait_for("lictor operator autopilot health")


def test_the_operations_guide_works_as_written(machines: Machines) -> None:
    happens: dict[str, Callable[[], object]] = {
        "Add a server": lambda: machines.add("server-4"),
        "Replace a server": lambda: machines.add("server-3"),
        "Lost quorum": lambda: machines.type("server-2, server-3", "systemctl stop lictor-agent"),
        "Replace the host of a client agent": lambda: machines.add("web"),
    }
    pages = ("monitoring", "operations", "certificates")
    for step in (step for page in pages for step in steps(f"tasks/{page}.md")):
        happens.pop(step.title, lambda: None)()
        machines.type(step.where, step.script)
    assert not happens, "titles that the page no longer has"
    machines.type("server-1", "until lictor operator autopilot health; do sleep 0.2; done")
    peers = machines.type("server-1", "lictor operator raft list-peers")
    assert [name for name in ("server-1", "server-2", "server-3", "server-4") if name in peers] == [
        "server-1",
        "server-2",
        "server-3",
    ]


def test_the_package_has_commands_man_pages_and_completion(machines: Machines) -> None:
    machine = machines.by_name["web"]
    version, revision, data_plane, python, openssl = machine.shell("lictor version").stdout.splitlines()
    assert (version, data_plane) == (f"Lictor v{LICTOR_VERSION}", "Data plane: compiled")
    assert python.startswith("Python: 3.")
    assert openssl.startswith("OpenSSL: 3.")
    assert (revision != "Revision: unknown") == bool(commit())
    assert machine.shell("cd /usr/share && ls man/man1/lictor*.1.gz | wc -l").stdout.strip() != "0"
    complete = """
        source /usr/share/bash-completion/completions/lictor
        COMP_WORDS=(lictor services reg) COMP_CWORD=2
        _lictor
        echo "${COMPREPLY[@]}"
    """
    assert machine.shell(complete).stdout.strip() == "register"


def test_systemd_accepts_the_units(machines: Machines) -> None:
    machine = machines.by_name["web"]
    units = machine.shell("cd /usr/lib/systemd/system && ls lictor-*").stdout.replace("@", "@web").split()
    assert len(units) >= 6
    assert machine.shell(f"systemd-analyze verify --man=no {' '.join(units)}").stderr == ""


def test_an_upgrade_does_not_change_the_code_of_running_processes(machines: Machines) -> None:
    machine = machines.by_name["api"]
    snapshots = "ls -d /opt/lictor/snapshots/code-*"
    machine.shell("systemctl restart lictor-agent lictor-sidecar@api")
    used = machine.shell("readlink /opt/lictor/snapshots/current").stdout.strip()
    machine.shell("printf '#!/bin/sh\\nexit 101' | install /dev/stdin /usr/sbin/policy-rc.d; dpkg -i lictor_*.deb")
    unused = machine.shell("readlink /opt/lictor/snapshots/current").stdout.strip()
    machine.shell("dpkg -i lictor_*.deb; rm /usr/sbin/policy-rc.d")
    agent_files = machine.shell(
        "grep /opt/lictor /proc/$(systemctl show --value -p MainPID lictor-agent)/maps"
    ).stdout
    assert f"{used}/lib/libssl.so.3\n" in agent_files
    assert "(deleted)" not in agent_files
    left = machine.shell(snapshots).stdout.split()
    assert (used in left, unused in left, len(left)) == (True, False, 2)
    # The running agent has not loaded this module yet, and needs it for its first diagnosis.
    broken = "raise ImportError('of another version')"
    machine.shell(f"""
        cd /opt/lictor
        for tree in {{.,snapshots/current}}/lib/python3*/site-packages; do
            rm $tree/node/observability/diagnosis/engine.py $tree/node/observability/diagnosis/__pycache__/engine.*
            echo "{broken}" >$tree/node/observability/diagnosis/engine.py
        done
        curl -sS --fail-with-body localhost:8500/v1/mesh/status
        systemctl reload lictor-sidecar@api
    """)
    sidecar = "/proc/$(systemctl show --value -p MainPID lictor-sidecar@api)"
    machine.wait_for(f"[ {sidecar}/exe -ef /opt/lictor/snapshots/current/libexec/python3 ]")


def test_an_upgrade_obeys_policy_rc_d_and_survives_a_failed_restart(machines: Machines) -> None:
    machine = machines.by_name["web"]
    machine.shell("""
        mkdir -p /srv/failing
        printf '#!/bin/sh\\necho "$@" >>/srv/calls; exit 1\\n' >/srv/failing/systemctl
        printf '#!/bin/sh\\nexit 101\\n' >/usr/sbin/policy-rc.d
        chmod +x /srv/failing/systemctl /usr/sbin/policy-rc.d
    """)
    upgrade = "PATH=/srv/failing:$PATH /var/lib/dpkg/info/lictor.postinst configure 0.1.0; cat /srv/calls"
    assert "restart" not in machine.shell(upgrade).stdout
    done = machine.shell(f"rm /usr/sbin/policy-rc.d; {upgrade}")
    assert "try-restart lictor-agent.service" in done.stdout
    assert "the agent failed to restart" in done.stderr


def test_the_package_recommends_the_public_cas_and_rotates_access_logs(machines: Machines) -> None:
    machine = machines.by_name["web"]
    assert "ca-certificates" in machine.shell("dpkg-query -W -f '${Recommends}' lictor").stdout
    rotated = machine.shell("""
        install -d -o lictor -g lictor /var/log/lictor
        echo '{}' >/var/log/lictor/calls.json
        logrotate -f /etc/logrotate.d/lictor
        ls /var/log/lictor
    """)
    assert rotated.stdout.split() == ["calls.json.1"]


def test_a_purge_keeps_only_the_state(machines: Machines) -> None:
    machine = machines.by_name["api"]
    link = "/etc/systemd/system/multi-user.target.wants/lictor-sidecar@api.service"
    machine.shell(f"ls -d /var/log/lictor {link}")
    machine.shell("dpkg --purge lictor")
    assert not machine.shell("pgrep -au lictor", check=False).stdout
    assert machine.shell("ls /var/lib/lictor/tls").stdout
    assert machine.shell("command -v lictor", check=False).returncode != 0
    assert not machine.shell(f"ls -d /opt/lictor /var/log/lictor {link}", check=False).stdout
