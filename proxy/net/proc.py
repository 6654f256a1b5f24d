"""Reads ``/proc``. Names of processes, paths and interfaces are any bytes, so text is decoded as file names are."""

import ipaddress
import os
import struct
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path

from raftstate.model.values.address import is_ip

BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
TCP_TABLES = ("/proc/net/tcp", "/proc/net/tcp6")
TCP_LISTEN = "0A"
"""The state of a listening socket in those tables. The kernel lists such sockets before all connections."""
_UDP_TABLES = ("/proc/net/udp", "/proc/net/udp6")


def read_proc(path: str | Path) -> str:
    """Return the text of a file. Raises OSError."""
    return os.fsdecode(Path(path).read_bytes())


def proc_rows(path: str | Path, *, has_header: bool = False) -> Iterator[list[str]]:
    """Yield the columns of each row of a table, reading only as far as needed; nothing if it is unreadable."""
    with suppress(OSError), open(path, "rb") as lines:
        if has_header:
            lines.readline()
        yield from (os.fsdecode(line).split() for line in lines)


def proc_address(host: str, port: int) -> str:
    """Return an address as ``/proc/net/tcp`` prints it; empty if the host is not an IP address."""
    if not is_ip(host):
        return ""
    words = struct.iter_unpack("=I", ipaddress.ip_address(host).packed)
    return "".join(f"{word:08X}" for (word,) in words) + f":{port:04X}"


def has_udp_server(hosts: Collection[str], ports: Collection[int]) -> bool:
    """Whether a UDP socket without a peer has one of these ports, at a wildcard or at one of these IP addresses."""
    spellings = ("0.0.0.0", "::", *hosts, *(f"::ffff:{host}" for host in hosts))
    addresses = {proc_address(host, port) for host in spellings for port in ports}
    rows = (row for table in _UDP_TABLES for row in proc_rows(table, has_header=True))
    return any(local in addresses and peer.endswith(":0000") for _, local, peer, *_ in rows)


def process_ids() -> list[int]:
    """Return the IDs of all visible processes."""
    return [int(name) for name in os.listdir("/proc") if name.isdecimal()] if os.path.isdir("/proc") else []


def process_stat(pid: int) -> tuple[str, int] | None:
    """Return (state letter, start time in clock ticks since boot), or None when there is no such process."""
    try:
        fields = read_proc(f"/proc/{pid}/stat").rpartition(")")[2].split()  # the name may contain parentheses
    except OSError:
        return None
    return fields[0], int(fields[19])


def process_state(pid: int) -> str:
    """Return a process's state letter, such as ``T`` for stopped or ``Z`` for exited; empty if there is none."""
    stat = process_stat(pid)
    return stat[0] if stat else ""


def process_status(pid: int) -> dict[str, list[str]]:
    """Return the words of each field of proc_pid_status(5). Raises OSError."""
    fields = (line.partition(":") for line in read_proc(f"/proc/{pid}/status").split("\n"))
    return {key: value.split() for key, _, value in fields}


def process_strings(pid: int | str, name: str) -> list[str]:
    """Return the items of ``cmdline`` or ``environ``, and a last one that is usually empty. Raises OSError."""
    return read_proc(f"/proc/{pid}/{name}").split("\0")
