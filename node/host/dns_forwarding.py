"""The files of ``lictor setup dns``, and whether the host's resolver still forwards mesh names to the agent."""

import asyncio
import os
from contextlib import suppress
from ipaddress import IPv4Address
from pathlib import Path

from raftstate.lookups import ip_of, resolve

HEADER = "# Written by `lictor setup dns`, and deleted by `lictor setup dns -remove`.\n"
OWN_DOMAIN = "lictor"
"""Always served. So is ``consul``, but with another configured domain, that may belong to a Consul on this host."""
LINK = "lictor-dns"

RESOLVED_FILE = Path("/etc/systemd/resolved.conf.d/lictor.conf")
"""Only 0.6.0 wrote it, to make the agent the global server."""
LINK_UNIT_FILE = Path(f"/etc/systemd/system/{LINK}.service")
LINK_DEPENDENCY_FILE = Path("/etc/systemd/system/systemd-resolved.service.d/lictor.conf")
DNSMASQ_FILE = Path("/etc/dnsmasq.d/lictor.conf")
NETWORK_MANAGER_FILE = Path("/etc/NetworkManager/dnsmasq.d/lictor.conf")


def probe_name(zone: str) -> tuple[str, str]:
    """Return a name that no cache holds and that the agent resolves without a token, and its random address."""
    address = IPv4Address(bytes([10]) + os.urandom(3))
    return f"{address.packed.hex()}.addr.{zone}", str(address)


async def forwarding_warning(port: int) -> str:
    """Return what is wrong with the forwarding to this DNS port; empty if it works or was never set up."""
    if await asyncio.to_thread(_forwards_to, port, RESOLVED_FILE):
        return "systemd-resolved also sends ordinary names to the agent: as root, run lictor setup dns"
    is_set_up = await asyncio.to_thread(_forwards_to, port, LINK_UNIT_FILE, DNSMASQ_FILE, NETWORK_MANAGER_FILE)
    if is_set_up and not await _reaches_agent():
        return "the host's resolver no longer forwards mesh names to the agent: as root, run lictor setup dns"
    return ""


def _forwards_to(port: int, *files: Path) -> bool:
    for file in files:
        with suppress(OSError):
            text = file.read_text(errors="replace")
            if text.startswith(HEADER) and (f":{port}\n" in text or f"#{port}\n" in text):
                return True
    return False


async def _reaches_agent() -> bool:
    name, address = probe_name(f"{OWN_DOMAIN}.")
    with suppress(OSError):
        return address in map(ip_of, await resolve(name))
    return False
