"""Runs Pebble, Let's Encrypt's ACME test server, as a private CA for one test."""

import json
import os
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.support.gateways.ingress import certificate_for
from tests.support.ports import free_ports
from tests.support.system.hosts import Host


def _require_pebble() -> None:
    if not shutil.which("pebble"):
        assert "CI" not in os.environ, "pebble is missing"
        pytest.skip("no pebble: apt install pebble")


def _wait_for_port(process: subprocess.Popen[bytes], port: int) -> None:
    while process.poll() is None:
        with suppress(ConnectionRefusedError), socket.create_connection(("127.0.0.1", port)):
            break
        time.sleep(0.02)


def configured(folder: Path, address: str, ports: Sequence[int], **more: Any) -> str:
    """Write Pebble's configuration and certificate, and return the certificate as PEM. ``ports`` are the directory
    and management ports.
    """
    _require_pebble()
    own = certificate_for(address)
    (folder / "pebble.pem").write_text(own.certificate)
    (folder / "pebble-key.pem").write_text(own.private_key)
    config = {
        "listenAddress": f"{address}:{ports[0]}",
        "managementListenAddress": f"{address}:{ports[1]}",
        "certificate": "pebble.pem",
        "privateKey": "pebble-key.pem",
        "httpPort": 80,
        "tlsPort": 443,
        **more,
    }
    (folder / "pebble.json").write_text(json.dumps({"pebble": config}))
    return own.certificate


@dataclass
class LocalPebble:
    """A Pebble on loopback that treats every challenge as valid."""

    directory: str
    """The URL of the ACME directory."""
    authority: str
    """What the directory's certificate is checked by."""
    log: Path


@contextmanager
def local_pebble(folder: Path, *, dns_server: str = "", **more: Any) -> Iterator[LocalPebble]:
    """Run Pebble on loopback. With ``dns_server``, it validates challenges against that server."""
    ports = free_ports(2)
    authority = configured(folder, "127.0.0.1", ports, **more)
    waits = {**os.environ, "PEBBLE_VA_NOSLEEP": "1", "PEBBLE_WFE_NONCEREJECT": "0"}
    waits["PEBBLE_VA_ALWAYS_VALID"] = "0" if dns_server else "1"
    command = ["pebble", "-config", "pebble.json", *(["-dnsserver", dns_server] if dns_server else [])]
    with (folder / "pebble.log").open("wb") as log:
        process = subprocess.Popen(command, cwd=folder, env=waits, stdout=log, stderr=log)
    try:
        _wait_for_port(process, ports[0])
        yield LocalPebble(f"https://127.0.0.1:{ports[0]}/dir", authority, folder / "pebble.log")
    finally:
        process.kill()
        process.wait()


@dataclass
class LocalDns:
    """Pebble's test DNS server, on loopback."""

    address: str
    management: str
    """The URL of the API that sets records."""


@contextmanager
def local_dns() -> Iterator[LocalDns]:
    """Run Pebble's test DNS server on loopback."""
    _require_pebble()
    ports = free_ports(2)
    address, management = (f"127.0.0.1:{port}" for port in ports)
    unused = ("-http01", "", "-https01", "", "-tlsalpn01", "")
    process = subprocess.Popen(["pebble-challtestsrv", "-dns01", address, "-management", management, *unused])
    try:
        for port in ports:
            _wait_for_port(process, port)
        yield LocalDns(address, f"http://{management}")
    finally:
        process.kill()
        process.wait()


class Pebble:
    """A Pebble on a test host. It validates challenges on ports 80 and 443 of the addresses in its DNS."""

    def __init__(self, host: Host, names: Mapping[str, Sequence[str]], *, life_s: int) -> None:
        """``names`` maps each hostname to its addresses. ``life_s`` is the certificate lifetime."""
        self._host = host
        self.authority = configured(host.directory, host.address, (14000, 15000), certificateValidityPeriod=life_s)
        """What its directory's certificate is checked by."""
        self._log = host.directory / "pebble.log"
        here: dict[str, Any] = {"cwd": host.directory}
        unused = ("-http01", "", "-https01", "", "-tlsalpn01", "")
        host.start("pebble-challtestsrv", "-dns01", ":8053", "-defaultIPv4", "", "-defaultIPv6", "", *unused, **here)
        for name, addresses in names.items():
            body = json.dumps({"host": name, "addresses": list(addresses)})
            retry = ("--retry", "50", "--retry-delay", "0", "--retry-max-time", "20", "--retry-connrefused")
            host.run("curl", "-sS", *retry, "-d", body, "http://127.0.0.1:8055/add-a")
        # Validation takes a while, as at a real authority, and is done each time.
        waits = {"PEBBLE_VA_SLEEPTIME": "3", "PEBBLE_AUTHZREUSE": "0", "PEBBLE_WFE_NONCEREJECT": "0"}
        command = ("pebble", "-config", "pebble.json", "-dnsserver", "127.0.0.1:8053")
        with self._log.open("wb") as log:
            host.start(*command, env={**os.environ, **waits}, stdout=log, stderr=log, **here)

    @property
    def directory(self) -> str:
        """Where certificates are ordered."""
        return f"https://{self._host.address}:14000/dir"

    def log(self) -> str:
        """Return what it has logged."""
        return self._log.read_text()

    def root(self) -> str:
        """Return the root of the certificates that it issues, PEM."""
        url = f"https://{self._host.address}:15000/roots/0"
        return self._host.run("curl", "-sS", "--cacert", "pebble.pem", url, cwd=self._host.directory).stdout
