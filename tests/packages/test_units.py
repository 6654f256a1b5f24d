"""The units' sandboxes, reloads and restarts, under systemd."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.system.machines import Machine, Machines

CONFIG = "/var/lib/lictor/cluster.toml"
CALL = "curl -sf -m 5 http://127.0.0.1:80/"


@pytest.fixture(scope="module")
def host(installed: Path) -> Iterator[Machine]:
    """A server on which ``web`` calls ``api`` at port 80."""
    with Machines(installed) as machines:
        machine = machines.add("server-1")
        machine.shell("""
            echo 'SIDECAR_OPTIONS="-metrics-addr 127.0.0.1:20200"' >>/etc/default/lictor
            systemd-run --unit=app python3 -m http.server 8080 -b 127.0.0.1 -d /srv
            lictor setup server
            lictor services add api -port 8080
            lictor intentions create web api
            lictor services add web -upstream api:80
        """)
        machine.wait_for(CALL)
        yield machine


def test_sidecars_share_a_metrics_option_and_keep_their_ports_through_a_change(host: Machine) -> None:
    invocation = host.shell("systemctl show -p InvocationID lictor-sidecar@web").stdout
    host.shell("lictor services add web -upstream api:80 -upstream db:5432; ss -ltn | grep :5432")
    assert host.shell("systemctl show -p InvocationID lictor-sidecar@web").stdout == invocation, (
        "it was not restarted"
    )
    for port in (20200, 20201):
        assert "lictor_ready" in host.wait_for(f"curl -sf -m 5 127.0.0.1:{port}/metrics")
    host.wait_for(CALL)


@pytest.mark.parametrize("unit", ["sidecar@api", "gateway@edge", "shared-proxy"])
def test_proxies_are_sandboxed(host: Machine, unit: str) -> None:
    report = host.shell(f"systemd-analyze security lictor-{unit}.service").stdout
    assert float(re.findall(r"exposure level for .*: ([0-9.]+)", report)[0]) <= 3, report


def test_reload_fails_for_an_invalid_file_and_logs_an_error(host: Machine) -> None:
    host.shell(f"echo 'no_such_key = 1' >>{CONFIG}")
    assert host.shell("systemctl reload lictor-agent", check=False).returncode
    host.wait_for("journalctl -u lictor-agent -p err | grep 'level=error.*no_such_key'")
    assert "level=info" not in host.shell("journalctl -u lictor-agent -p warning").stdout
    host.shell(f"sed -i /no_such_key/d {CONFIG}; systemctl reload lictor-agent")


def test_the_agent_uses_port_53_a_root_owned_key_and_script_checks(host: Machine) -> None:
    settings = """
        dns_port = 53
        enable_script_checks = true
        https_port = 443
        https_cert_file = "/run/lictor-credentials/server-1.pem"
        https_key_file = "/run/lictor-credentials/server-1-key.pem"
    """
    host.shell(f"cat >>{CONFIG}", input=settings)
    host.shell("""
        install -D -m 600 -t /etc/lictor/credentials /var/lib/lictor/tls/server-1{,-key}.pem
        systemctl restart lictor-agent
        echo '{"name": "job", "check": {"args": ["sh", "-c", "ps ax && ip address"], "interval": "1s"}}' >job.json
        lictor services register job.json
    """)
    host.wait_for("dig @127.0.0.1 +short job.service.consul | grep '^[0-9]'")
    host.shell("curl -skf https://127.0.0.1/v1/status/leader")
    assert host.shell("runuser -u nobody cat /run/lictor-credentials/server-1-key.pem", check=False).returncode


def test_the_backup_command_writes_outside_of_the_backup_directory(host: Machine) -> None:
    host.shell(
        "install /dev/stdin /usr/local/bin/upload", input="#!/bin/sh\ncp /var/lib/lictor-backup/*.snap /mnt/nfs"
    )
    host.shell("""
        install -d -o lictor /mnt/nfs
        echo 'BACKUP_OPTIONS="-interval 5s -then /usr/local/bin/upload"' >>/etc/default/lictor
        systemctl restart lictor-backup
    """)
    host.wait_for("ls /mnt/nfs/*.snap")
    host.shell("systemctl stop lictor-backup")


def test_a_sidecar_uses_its_service_token_and_waits_for_its_registration(host: Machine) -> None:
    host.shell("""
        echo 'SIDECAR_OPTIONS="-admin-port 19500"' >/etc/default/lictor-sidecar-api-2
        echo '{"name": "api", "id": "api-2", "port": 8080, "connect": {"sidecar_service": {}}}' >api.json
        lictor services register api.json
        systemctl start lictor-sidecar@api-2
        lictor services deregister -id api-2
    """)
    status = host.shell("systemctl restart lictor-sidecar@api-2; systemctl status lictor-sidecar@api-2").stdout
    assert "Waiting for the registration of api-2" in status
    host.shell("lictor services register api.json")
    host.wait_for("curl -sf -m 5 127.0.0.1:19500/ready")
    assert host.shell("systemctl show -p NRestarts lictor-sidecar@api-2").stdout == "NRestarts=0\n"


def test_only_root_operates_the_host_through_its_socket(host: Machine) -> None:
    reload = "lictor reload -token-file /var/lib/lictor/tokens/dns"
    host.shell(reload)
    assert "lacks permission" in host.shell(f"cd /; runuser -u lictor -- {reload}", check=False).stderr
    read = "curl -sf --unix-socket /var/lib/lictor/agent.sock localhost/v1/status/leader"
    host.shell(read)
    assert host.shell(f"runuser -u nobody -- {read}", check=False).returncode


def test_redirect_rules_return_when_nftables_starts(host: Machine) -> None:
    host.shell("""
        systemctl stop nftables
        echo '{"name": "shop", "connect": {"sidecar_service": {"proxy": {"mode": "transparent"}}}}' >shop.json
        lictor services add shop.json
        echo 'REDIRECT_OPTIONS="-app-uid games"' >/etc/default/lictor-redirect-shop
        timeout 120 systemctl enable --now lictor-redirect@shop
        nft list tables | grep lictor
        systemctl start nftables
    """)
    host.wait_for("nft list tables | grep lictor")
    is_settled = "systemctl show -p ActiveState lictor-redirect@shop | grep -x ActiveState=active"
    host.wait_for(is_settled)
    host.shell("systemctl stop nftables; systemctl start nftables")
    host.wait_for(f"{is_settled} && nft list tables | grep lictor")
    host.shell("lictor services remove shop")
    assert "lictor" not in host.shell("nft list tables").stdout
    assert host.shell("systemctl is-enabled lictor-redirect@shop", check=False).stdout == "disabled\n"
