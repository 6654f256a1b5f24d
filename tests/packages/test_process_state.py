"""What ``status``, ``why`` and ``check`` report about broken units, on a host whose data directory is a link."""

import pytest

from tests.support.system.machines import Machines

OPTIONS = "/etc/default/lictor-sidecar-web"
CONFIG = "/var/lib/lictor/cluster.toml"


@pytest.fixture(scope="module")
def machine(installed):
    with Machines(installed) as machines:
        machine = machines.add("server-1")
        machine.shell("""
            rmdir /var/lib/lictor; mkdir -p /srv/disk/lost+found; ln -s /srv/disk /var/lib/lictor
            systemd-run --unit=app python3 -m http.server 8080 -b 127.0.0.1 -d /mnt
            lictor setup server
            lictor services add api -port 8080
            lictor intentions create web api
            lictor services add web -upstream api:9000
        """)
        yield machine


@pytest.fixture
def host(machine):
    yield machine
    machine.wait_for("lictor status -strict")


def reported(host, pattern, commands=("status", "why web api", "check")):
    for command in commands:
        host.wait_for(f"lictor {command} >said 2>&1 || true; cat said; grep -q '{pattern}' said")


def test_a_wrong_flag_before_and_after_a_restart(host):
    host.shell(f"echo SIDECAR_OPTIONS=-verbos >{OPTIONS}")
    reported(host, "may not start again.*-verbos")
    host.shell("systemctl restart lictor-sidecar@web", check=False)
    reported(host, "fails to start, and its unit is activating.*-verbos")
    host.shell(f"rm {OPTIONS}")


def test_a_disabled_unit(host):
    host.shell("systemctl disable lictor-sidecar@api")
    reported(host, "lictor-sidecar@api.service is disabled", ["status"])
    host.shell("systemctl stop lictor-sidecar@api; rm -r /run/lictor-processes/lictor-sidecar@api")  # as at a boot
    reported(host, "systemctl enable --now lictor-sidecar@api")
    host.shell("systemctl enable --now lictor-sidecar@api")


def test_a_crash_loop(host):
    host.shell("systemctl reload lictor-sidecar@api")
    for count in (1, 2, 3):
        host.shell("systemctl kill -s KILL lictor-sidecar@api")
        host.wait_for(f"systemctl show lictor-sidecar@api | grep -cxE 'NRestarts={count}|SubState=running' | grep 2")
    reported(host, "has crashed . times.*SIGKILL")
    host.shell("systemctl restart lictor-sidecar@api")


def test_an_agent_that_cannot_start(host):
    host.shell(f"echo 'no_such_key = 1' >>{CONFIG}; systemctl restart lictor-agent", check=False)
    reported(host, "the agent on this host fails to start.*no_such_key")
    host.shell(f"sed -i /no_such_key/d {CONFIG}")


def test_a_frozen_sidecar_is_restarted_through_its_unit(host):
    host.shell("systemctl kill -s STOP lictor-sidecar@api")
    reported(host, "systemctl restart lictor-sidecar@api", ["why web api"])
    host.shell("systemctl kill -s CONT lictor-sidecar@api")


def test_a_recovery_by_root_leaves_files_that_the_agent_can_use(host):
    host.shell("systemctl stop lictor-agent")
    host.shell(f"lictor operator raft recover -config {CONFIG} -node server-1 -peers server-1")
    assert host.shell("find /var/lib/lictor/ -user root").stdout == ""
    host.shell("systemctl start lictor-agent")


def test_a_deleted_host_socket(host):
    host.shell("rm /var/lib/lictor/agent.sock")
    reported(host, "agent.sock on server-1 has been deleted", ["status"])
    host.shell("systemctl restart lictor-agent")
