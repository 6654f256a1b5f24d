"""Sidecars on the bundled Python and OpenSSL."""

import json
import sysconfig
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.packages.artifacts import TOOLCHAIN
from tests.support.system.machines import Machine, Machines

LEADER = "curl -fsS --max-time 10 localhost:{}/v1/status/leader"


@pytest.fixture(scope="module")
def machine(installed: Path) -> Iterator[Machine]:
    """A development agent, whose API is also the application behind the sidecars."""
    with Machines(installed) as machines:
        machine = machines.add("dev")
        machine.shell("systemd-run lictor agent -dev")
        machine.wait_for("lictor intentions create -replace '*' '*'")
        register(machine, "own", envoy=9001, own=9002)
        machine.shell("systemd-run lictor connect -sidecar-for own")
        machine.wait_for(LEADER.format(9002))
        yield machine


def register(machine: Machine, service: str, **upstream_ports: int) -> None:
    upstreams = [{"DestinationName": name, "LocalBindPort": port} for name, port in upstream_ports.items()]
    definition = {"Name": service, "Port": 8500, "Connect": {"SidecarService": {"Proxy": {"Upstreams": upstreams}}}}
    machine.shell("curl -fsS -X PUT -d @- localhost:8500/v1/agent/service/register", input=json.dumps(definition))


def test_mtls_prefers_post_quantum_key_exchange(machine: Machine) -> None:
    port = machine.shell("dig @127.0.0.1 -p 8600 +short own.connect.consul SRV").stdout.split()[2]
    client = (str(TOOLCHAIN / "bin/openssl"), "s_client", "-connect", f"127.0.0.1:{port}")
    done = machine.host.run(*client, "-groups", "X25519:X25519MLKEM768", input="", check=False)
    assert "Negotiated TLS1.3 group: X25519MLKEM768" in done.stdout


def test_envoy_calls_and_is_called(machine: Machine) -> None:
    machine.upload(*Path(sysconfig.get_path("platlib")).glob("*/_bin/envoy"))
    register(machine, "envoy", own=9003)
    machine.shell("install envoy /usr/local/bin/; systemd-run lictor connect envoy -sidecar-for envoy")
    assert ":8300" in machine.wait_for(LEADER.format(9001))
    assert ":8300" in machine.wait_for(LEADER.format(9003))


@pytest.mark.parametrize("flags", ["", "-transparent"])
def test_a_wrapped_application_inherits_nothing_from_the_bundle(machine: Machine, flags: str) -> None:
    machine.shell(f"lictor services register -name job{flags} -port 9100")
    output = machine.shell(f"env spring.profile=test lictor connect -service-id job{flags} {flags} -- env").stdout
    assert "spring.profile=test\n" in output
    assert "/opt/lictor" not in output
    assert "SSL_" not in output
