"""Agents and proxies resolve hostnames only with `raftstate.lookups`."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
MAY_RESOLVE = re.compile(
    r"\.(getaddrinfo|gethostbyname|getfqdn|create_datagram_endpoint)\("
    r"|(asyncio\.open|\.create)_connection\((?!.*\b(sock=|ip, ))"
    r"|TCPConnector\((?!.*resolver=)"
)
"""A connection to a variable named ``ip`` resolves nothing."""
EXCEPTIONS = {
    "raftstate/lookups.py": "the mechanism itself",
    "proxy/net/resolver.py": "c-ares reports TTLs, and blocks no thread of Python",
    "proxy/dns/resolver.py": "only IP addresses",
    "node/security/join_port/port.py": "only IP addresses",
    "node/server/keys/acme/self_check.py": "only IP addresses",
    "node/api/client/address.py": "the blocking client, which cannot import asyncio",
    "node/host/addresses.py": "blocking tests of this host's own address, and of the commands",
    "node/host/sockets.py": "the addresses to listen on, once",
    "node/processes/sidecar/envoy_bootstrap.py": "before Envoy starts",
    "node/processes/sidecar/envoy_run.py": "before Envoy starts",
    "proxy/transparent/network.py": "before the proxy starts",
}


def may_resolve(source: str) -> bool:
    """The pattern is slow, so plain searches come first."""
    has_word = any(
        word in source for word in ("getaddr", "gethost", "getfqdn", "_endpoint(", "_connection(", "TCPConn")
    )
    return has_word and MAY_RESOLVE.search(source) is not None


def test_no_other_file_resolves_a_hostname() -> None:
    files = [file for package in ("node", "proxy", "raftstate") for file in (ROOT / package).rglob("*.py")]
    resolving = {str(file.relative_to(ROOT)) for file in files if may_resolve(file.read_text())}
    assert resolving - set(EXCEPTIONS) == set()
