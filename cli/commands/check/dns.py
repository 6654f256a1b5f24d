"""The check of the local agent's DNS server. The agent has responded, so it runs and has bound its DNS port."""

import asyncio
import os

lazy from dnslib import RCODE, DNSRecord

from cli.api.host_defaults import is_set_up
from cli.commands.check.finding import FAILED, OK, WARNING, Finding
from cli.commands.check.host import dial
from node.host.dns_port import dns_port_error
from raftstate.model.values.address import host_port

TIMEOUT_S = 3.0
ACL_HINT = (
    "ACLs hide what the agent's DNS token may not read; set one with service:read and node:read: "
    "lictor acl set-agent-token dns SECRET"
)
SETUP_HINT = ". On a server, repeating its lictor setup command does that"


def check_dns(port: int, address: str, *, has_acls: bool = False) -> Finding:
    """Check that the agent's DNS resolves the servers."""
    where = host_port(address, port)
    try:
        question = DNSRecord.question("consul.service.consul")
        response = DNSRecord.parse(question.send(address, port, timeout=TIMEOUT_S, ipv6=":" in address))
    except (OSError, ValueError) as error:
        if port_error := asyncio.run(dns_port_error(address, port)):
            text = f"the agent is running, but DNS does not respond at {where}: {port_error}"
            return Finding("dns", FAILED, text, _firewall_hint("UDP", port))
        text = f"DNS can be reached at {where}, but does not respond to a lookup: {error}"
        return Finding("dns", FAILED, text, "it waits for the servers; for the cause: lictor status")
    if response.header.rcode == RCODE.SERVFAIL:
        text = f"DNS responds at {where}, but with SERVFAIL"
        token_cause = "its DNS token is not valid, or " if has_acls else ""
        hint = f"{token_cause}it has no data from the servers; for the cause: lictor status"
        return Finding("dns", WARNING, text, hint)
    if not response.rr:
        acl_hint = ACL_HINT + (SETUP_HINT if is_set_up() else "")
        text = f"DNS responds at {where}, but returns no servers"
        return Finding("dns", WARNING, text, acl_hint if has_acls else "lictor members")
    return Finding("dns", OK, f"DNS responds at {where}, and resolves the servers")


def check_dns_over_tcp(port: int, address: str) -> Finding | None:
    """Return a warning if the DNS port accepts no TCP connections, which large responses need."""
    if not (code := dial(address, port, TIMEOUT_S)):
        return None
    text = (
        f"the agent is running, but DNS accepts no TCP connection at {host_port(address, port)}: {os.strerror(code)}"
    )
    return Finding("dns", WARNING, text, _firewall_hint("TCP", port))


def _firewall_hint(protocol: str, port: int) -> str:
    return (
        f"allow {protocol} port {port} in this host's firewall; to list its rules: nft list ruleset, or iptables -S"
    )
