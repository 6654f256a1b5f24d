"""Facts about this host that are needed to translate Consul configuration: its name and network interfaces."""

import glob
import os
import socket
from pathlib import Path
lazy import ipaddress

lazy import psutil

from proxy.net.proc import proc_rows
lazy from node.config.consul.host import Host, Interface
lazy from node.config.trusted_network import trusts_network

ROUTES = Path("/proc/net/route")
IPV6_ROUTES = Path("/proc/net/ipv6_route")
_ANY_IPV6 = "0" * 32
_FLAGS = {"pointopoint": "point-to-point"}
"""Kernel interface flags whose names differ in address templates."""


def this_host() -> Host:
    """Return this host's name, interfaces and working directory."""
    name = socket.gethostname() or "localhost"
    return Host(name, interfaces(), str(Path.cwd()), trusts_network(), os.path.exists, _has_nested_files)


def _has_nested_files(directory: Path) -> bool:
    """Kubernetes keeps a volume's files in hidden subdirectories, and links to them. Those do not count."""
    return any(glob.iglob("*/*", root_dir=directory))


def interfaces() -> list[Interface]:
    """Return the network interfaces in the kernel's order."""
    default_interface = _default_interface()
    stats = psutil.net_if_stats()
    addresses_by_name = psutil.net_if_addrs()
    order = [name for _, name in socket.if_nameindex()]
    result = []
    for name in sorted(addresses_by_name, key=lambda item: order.index(item) if item in order else len(order)):
        addresses = []
        for item in sorted(addresses_by_name[name], key=lambda item: item.family):
            if item.family == socket.AF_INET:
                addresses.append(str(ipaddress.ip_interface(f"{item.address}/{item.netmask or 32}")))
            elif item.family == socket.AF_INET6:
                prefix_length = bin(int(ipaddress.IPv6Address(item.netmask or "::"))).count("1") or 128
                addresses.append(f"{item.address.partition('%')[0]}/{prefix_length}")
        flags = stats[name].flags.split(",") if name in stats else ["up"]
        result.append(
            Interface(
                name, tuple(addresses), frozenset(_FLAGS.get(flag, flag) for flag in flags), name == default_interface
            )
        )
    return result


def _default_interface() -> str:
    """Return the interface with the default route, preferring IPv4; empty if there is none."""
    rows = proc_rows(ROUTES, has_header=True)
    ipv4 = [(int(row[6]), row[0]) for row in rows if row[1] == row[7] == "00000000"]
    rows = proc_rows(IPV6_ROUTES)
    ipv6 = [(int(row[5], 16), row[9]) for row in rows if row[:2] == [_ANY_IPV6, "00"] and row[9] != "lo"]
    return min(ipv4 or ipv6, default=(0, ""))[1]
