"""The DNS servers of this host or pod."""

import re
from pathlib import Path

from raftstate.model.values.address import is_ip

RESOLV_CONF = Path("/etc/resolv.conf")
NAMESERVERS_MAX = 3
_NAMESERVER = re.compile(r"^nameserver[ \t]+([^\s#;]+)", re.MULTILINE)
Server = tuple[str, int]


def host_nameservers() -> list[Server]:
    """Return the host's DNS servers. The file is read for each query, because DHCP clients and VPNs rewrite it."""
    try:
        hosts = _NAMESERVER.findall(RESOLV_CONF.read_text(errors="replace"))
    except OSError:
        hosts = []
    return [(host, 53) for host in hosts if is_ip(host.partition("%")[0])][:NAMESERVERS_MAX] or [("127.0.0.1", 53)]
