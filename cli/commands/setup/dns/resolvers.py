"""Inspects and reconfigures the host's resolver."""

import os
import re
import socket
import subprocess
from pathlib import Path

from cli.commands.setup.dns import configuration
from cli.commands.setup.dns.configuration import RESOLVER_OF_FILE, Files, Forwarding, Resolver
from cli.errors import CliError
from node.host.dns_forwarding import DNSMASQ_FILE, HEADER, LINK_UNIT_FILE, NETWORK_MANAGER_FILE
from node.host.files import write_public
from node.host.paths import exists
from node.host.systemctl import run_systemctl, systemctl_output

RESOLVED_ADDRESSES = ("127.0.0.53", "127.0.0.54")
RESOLVED_VERSION_MIN = 246
"""The first that forwards to a port other than 53."""
NETWORK_MANAGER_DNSMASQ = Path("/run/NetworkManager/dnsmasq.pid")
USE_DNSMASQ = "Install and start dnsmasq, put `nameserver 127.0.0.1` in /etc/resolv.conf, and repeat this command"


def active_resolver() -> Resolver:
    """Return the resolver that the host's programs use. Raises UserFacingError if there is none."""
    nameservers = re.findall(r"^nameserver\s+(\S+)", _read(Path("/etc/resolv.conf")), re.MULTILINE) or ["127.0.0.1"]
    for resolver in (Resolver.RESOLVED, Resolver.NETWORK_MANAGER, Resolver.DNSMASQ):
        if may_listen_on(resolver, nameservers[0]) and _is_running(resolver):
            return resolver
    advice = USE_DNSMASQ
    if _is_running(Resolver.RESOLVED):
        advice = "To use systemd-resolved, run: ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf"
    raise CliError(
        f"this host's name server, {nameservers[0]}, is not a systemd-resolved or dnsmasq that systemd runs here. "
        f"{advice}"
    )


def may_listen_on(resolver: Resolver, address: str) -> bool:
    """Whether a query to this address can reach the resolver."""
    if address in RESOLVED_ADDRESSES:
        return resolver is Resolver.RESOLVED
    return resolver is not Resolver.RESOLVED and _is_own(address)


def _is_own(address: str) -> bool:
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.bind((address, 0))
    except OSError:
        return False
    return True


def _is_running(resolver: Resolver) -> bool:
    if resolver is Resolver.NETWORK_MANAGER and not exists(NETWORK_MANAGER_DNSMASQ):
        return False
    return systemctl_output("is-active", resolver.value) == "active"


def files_for(resolver: Resolver, forwarding: Forwarding) -> Files:
    """Return the files that this host needs. Raises UserFacingError."""
    if resolver is Resolver.DNSMASQ:
        return configuration.for_dnsmasq(forwarding, DNSMASQ_FILE)
    if resolver is Resolver.NETWORK_MANAGER:
        return configuration.for_dnsmasq(forwarding, NETWORK_MANAGER_FILE)
    version = re.search(r"\d+", systemctl_output("--version"))
    if version is None or int(version[0]) < RESOLVED_VERSION_MIN:
        raise CliError(f"systemd-resolved before {RESOLVED_VERSION_MIN} cannot forward to a port. {USE_DNSMASQ}")
    if _uses_fallback_servers():
        raise CliError(
            "systemd-resolved has only its fallback servers, and stops using them once it has any other: "
            "set DNS= in /etc/systemd/resolved.conf, restart it, and repeat this command"
        )
    if not _output("ip", "-V"):
        raise CliError("forwarding from systemd-resolved needs the ip command: install iproute2")
    return configuration.for_resolved(forwarding)


def _uses_fallback_servers() -> bool:
    has_servers = re.search(r": +\S", _output("resolvectl", "dns"))
    return not has_servers and "Fallback DNS" in _output("resolvectl", "status")


def current_files() -> Files:
    """Return the files that this command has written."""
    texts = {path: _read(path) for path in RESOLVER_OF_FILE}
    return {path: text for path, text in texts.items() if text.startswith(HEADER)}


def apply(files: Files) -> None:
    """Replace the current files with these, and restart the resolvers that read either. Raises UserFacingError."""
    current = current_files()
    if LINK_UNIT_FILE in current:
        systemctl_output("stop", LINK_UNIT_FILE.name)
    os.umask(0o022)  # resolvers run as other users
    try:
        for path in current.keys() - files.keys():
            path.unlink()
        for path, text in files.items():
            path.parent.mkdir(exist_ok=True)
            write_public(path, text.encode())
    except OSError as error:
        raise CliError(f"cannot configure the resolver: {error}") from None
    systemctl_output("daemon-reload")
    for resolver in {RESOLVER_OF_FILE[path] for path in (*current, *files)}:
        _restart(resolver)
    if LINK_UNIT_FILE in files:
        _control("start", LINK_UNIT_FILE.name)


def _restart(resolver: Resolver) -> None:
    """Restart a resolver, also after a failure, but not one that was stopped."""
    if systemctl_output("is-active", resolver.value) in ("", "inactive"):
        return
    # A restart of NetworkManager could interrupt the network. A reload restarts its dnsmasq.
    _control("reload" if resolver is Resolver.NETWORK_MANAGER else "restart", resolver.value)


def _control(verb: str, unit: str) -> None:
    systemctl_output("reset-failed", unit)  # also resets the limit on starts
    if run_systemctl(verb, unit).returncode:
        raise CliError(f"systemctl {verb} {unit} failed: see journalctl -u {unit}")


def look_up(name: str) -> list[str]:
    """Return a name's addresses as any program on the host gets them."""
    return [line.split()[0] for line in _output("getent", "hosts", "--", name).splitlines()]


def _output(*command: str) -> str:
    """Return what a program prints; empty if it is not installed."""
    try:
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
    except FileNotFoundError:
        return ""


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""
