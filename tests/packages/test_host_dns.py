"""``lictor setup dns`` with real resolvers. Another machine is the network's name server."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.host.dns_forwarding import HEADER, RESOLVED_FILE
from tests.support.system.machines import Machine, Machines

UPSTREAM = "192.0.2.1"
SETUP = "lictor setup dns -check-name www.corp.test"
MESH_NAME = "getent hosts consul.service.consul"
ORDINARY_NAME = "getent hosts www.corp.test"
FILES = "grep -rl 'Written by .lictor setup dns' /etc || true"
LINK_SERVER = f"resolvectl dns eth0 {UPSTREAM}"
GLOBAL_SETTING = "echo {} >>/etc/systemd/resolved.conf; systemctl restart systemd-resolved"
DNSMASQ = f"""
    systemctl disable --now systemd-resolved
    rm /etc/resolv.conf
    echo nameserver 127.0.0.1 >/etc/resolv.conf
    printf 'no-resolv\\nserver={UPSTREAM}\\nstop-dns-rebind\\nrebind-domain-ok=/test/\\n' >/etc/dnsmasq.d/site.conf
    systemctl enable --now dnsmasq
"""


@pytest.fixture(scope="module")
def machines(installed: Path) -> Iterator[Machines]:
    with Machines(installed) as machines:
        upstream = machines.add("upstream")
        assert upstream.host.address == UPSTREAM
        records = "--no-resolv --local=/#/ --host-record=www.corp.test,192.0.2.80"
        upstream.shell(f"dnsmasq --bind-interfaces --listen-address={UPSTREAM} {records}")
        yield machines


def host_with(machines: Machines, resolver: str, agent_flags: str = "") -> Machine:
    machine = machines.add("host")
    machine.shell(resolver)
    machine.shell(f"""
        echo 'AGENT_OPTIONS="-dev {agent_flags}"' >/etc/default/lictor
        systemctl enable --now lictor-agent
    """)
    machine.wait_for("lictor catalog services | grep consul")
    return machine


@pytest.mark.parametrize(
    "resolver",
    [LINK_SERVER, GLOBAL_SETTING.format(f"DNS={UPSTREAM}"), DNSMASQ],
    ids=["resolved", "resolved-global", "dnsmasq"],
)
def test_names_resolve_until_it_is_removed(machines: Machines, resolver: str) -> None:
    machine = host_with(machines, resolver, "-dns-port 8653 -alt-domain mesh.test")
    assert "8653" in machine.shell(f"{SETUP} -dry-run").stdout
    assert not machine.shell(FILES).stdout

    assert "Wrote" in machine.shell(f"umask 077; {SETUP}").stdout
    machine.shell(f"runuser -u nobody {MESH_NAME}; getent hosts consul.service.{{mesh.test,lictor}}; {ORDINARY_NAME}")
    assert json.loads(machine.shell(f"{SETUP} -json").stdout) == {"Changed": False}

    machine.shell("systemctl try-restart systemd-resolved dnsmasq")
    machine.wait_for(MESH_NAME)
    machine.reboot()
    if resolver == LINK_SERVER:
        machine.shell(LINK_SERVER)  # as a DHCP client would
    machine.wait_for(MESH_NAME)

    for is_changed in (True, False):
        assert json.loads(machine.shell("lictor setup dns -remove -json").stdout) == {"Changed": is_changed}
    assert not machine.shell(FILES).stdout
    assert "lictor" not in machine.shell("ip link").stdout
    assert machine.shell(MESH_NAME, check=False).returncode == 2
    machine.wait_for(ORDINARY_NAME)


def test_ordinary_names_do_not_reach_the_agent_after_an_upgrade_or_a_new_setup(machines: Machines) -> None:
    machine = host_with(machines, LINK_SERVER, "-recursor 127.0.0.1:5300")
    leaked_name = "getent hosts recursor.test"
    machine.shell(f"""
        dnsmasq --port=5300 --no-resolv --local=/#/ --host-record=recursor.test,192.0.2.81
        mkdir -p {RESOLVED_FILE.parent}
        printf '{HEADER}[Resolve]\\nDNS=127.0.0.1:8600\\nDomains=~consul ~lictor\\n' >{RESOLVED_FILE}
        systemctl restart systemd-resolved
    """)
    machine.wait_for(leaked_name)

    for change in ("/var/lib/dpkg/info/lictor.postinst configure 0.6.0", f"lictor setup dns -remove; {SETUP}"):
        machine.shell(change)
        machine.wait_for(MESH_NAME)
        machine.shell(ORDINARY_NAME)
        assert machine.shell(leaked_name, check=False).returncode == 2


def test_dnssec_stays_on_for_other_names(machines: Machines) -> None:
    machine = host_with(machines, GLOBAL_SETTING.format("DNSSEC=yes"))
    machine.shell(f"lictor setup dns -check-name localhost; {MESH_NAME}")
    assert "Global: yes" in machine.shell("resolvectl dnssec").stdout


def test_fallback_servers_are_not_turned_off(machines: Machines) -> None:
    machine = host_with(machines, GLOBAL_SETTING.format(f"FallbackDNS={UPSTREAM}"))
    assert "has only its fallback servers" in machine.shell(SETUP, check=False).stderr
    machine.shell(ORDINARY_NAME)


def test_a_change_that_does_not_work_is_reverted(machines: Machines) -> None:
    machine = host_with(machines, DNSMASQ, "-alt-domain corp.test")
    assert "www.corp.test stopped resolving" in machine.shell(SETUP, check=False).stderr
    assert not machine.shell(FILES).stdout
    machine.shell(ORDINARY_NAME)

    machine.shell("sed -i 's/^hosts:.*/hosts: files/' /etc/nsswitch.conf")
    assert "mesh names do not resolve" in machine.shell("lictor setup dns", check=False).stderr
    assert not machine.shell(FILES).stdout


def test_nothing_changes_with_a_loop_or_without_a_local_resolver(machines: Machines) -> None:
    machine = host_with(machines, LINK_SERVER, "-recursor 127.0.0.53")
    assert "queries could loop" in machine.shell(SETUP, check=False).stderr
    machine.shell(f"rm /etc/resolv.conf; echo nameserver {UPSTREAM} >/etc/resolv.conf")
    assert "stub-resolv.conf" in machine.shell(SETUP, check=False).stderr
    machine.shell("systemctl stop systemd-resolved")
    assert "Install and start dnsmasq" in machine.shell(SETUP, check=False).stderr
    assert not machine.shell(FILES).stdout
