"""Publishes the TXT records of DNS-01 challenges (RFC 8555, section 8.4), by dynamic update or through a hook.

A leader that crashes can leave TXT records behind, which are harmless.
"""

import hashlib
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager, suppress

import dns.asyncquery
import dns.exception
import dns.message
import dns.name
import dns.rcode
import dns.rdatatype
import dns.tsig
import dns.update

from node.host.process_group import run_in_group
from node.server.keys.acme.schedule import OrderError
from node.server.keys.acme.transport import base64url
from raftstate.entries.kinds.acme_dns import DynamicUpdate
from raftstate.lookups import ip_of, resolve
from raftstate.model.rows.acme import AcmeChallenge

log = logging.getLogger("lictor.acme")

PRESENT = "present"
CLEANUP = "cleanup"
TTL_S = 60
UPDATE_TIMEOUT_S = 10.0
HOOK_TIMEOUT_S = 120.0
Publish = Callable[[str, str, str], Awaitable[None]]
"""(action, record name, value). Raises OrderError."""


@asynccontextmanager
async def published(challenges: Iterable[AcmeChallenge], publish: Publish) -> AsyncIterator[dict[str, str]]:
    """Add the records, and remove them afterwards. Yields the errors from adding them, by host."""
    records = []
    errors_by_host = {}
    try:
        for challenge in challenges:
            name = f"_acme-challenge.{challenge.host.removeprefix('*.')}."
            records.append((name, base64url(hashlib.sha256(challenge.key_authorization.encode()).digest())))
            try:
                await publish(PRESENT, *records[-1])
            except OrderError as error:
                errors_by_host[challenge.host] = str(error)
        yield errors_by_host
    finally:
        for name, value in records:
            try:
                await publish(CLEANUP, name, value)
            except OrderError as error:
                log.warning("acme: cannot remove the TXT record %s: %s", name, error)


async def run_hook(program: str, action: str, name: str, value: str) -> None:
    """Run the server's hook without a shell. Its output may hold credentials, so it is discarded."""
    if not program:
        raise OrderError("dns-01 needs DNS.RFC2136 in the entry, or acme_dns_hook on every server", rejected=False)
    try:
        code = await run_in_group((program, action, name, value), HOOK_TIMEOUT_S)
    except TimeoutError:
        raise OrderError(f"acme_dns_hook did not finish within {HOOK_TIMEOUT_S:g} s", rejected=False) from None
    except OSError as error:
        raise OrderError(f"cannot run acme_dns_hook: {error.strerror}", rejected=False) from None
    if code:
        raise OrderError(f"acme_dns_hook {action} {name} exited with {code}", rejected=False)


async def update(settings: DynamicUpdate, secret: str, action: str, name: str, value: str) -> None:
    """Add or remove one TXT record by a TSIG-signed update (RFC 2136, RFC 8945)."""
    host, port = settings.endpoint
    try:
        addresses = [ip_of(address) for address in await resolve(host, port)]
        key = dns.tsig.Key(settings.key_name, secret, settings.algorithm or "hmac-sha256")
        zone = settings.zone or await _zone_of(name, key, addresses, port)
        if not dns.name.from_text(name).is_subdomain(dns.name.from_text(zone)):
            raise ValueError(f"that name is not in the zone {zone}: correct Zone, or remove it")
        message = dns.update.UpdateMessage(zone, keyring=key)
        if action == PRESENT:
            message.add(name, TTL_S, "TXT", f'"{value}"')
        else:
            message.delete(name, "TXT", f'"{value}"')
        code = (await _query(message, addresses, port)).rcode()
    except (dns.exception.DNSException, OSError, EOFError, ValueError) as error:
        raise OrderError(f"cannot update {name} at {settings.server}: {error}", rejected=False) from None
    if code != dns.rcode.NOERROR:
        text = f"{settings.server} rejected the update of {name} with {dns.rcode.to_text(code)}"
        raise OrderError(f"{text}: check the key and the zone's update policy", rejected=False)


async def _zone_of(name: str, key: dns.tsig.Key, addresses: list[str], port: int) -> str:
    query = dns.message.make_query(name, "SOA")
    query.use_tsig(key)  # the server may select a view, or allow queries, by the key
    response = await _query(query, addresses, port)
    parent = name.partition(".")[2]
    if parent and any(records.rdtype == dns.rdatatype.CNAME for records in response.answer):
        # The response describes the CNAME's target. A CNAME is never at a zone's apex, so its parent is in the same
        # zone.
        return await _zone_of(parent, key, addresses, port)
    for records in (*response.answer, *response.authority):
        if records.rdtype == dns.rdatatype.SOA:
            return records.name.to_text()
    for records in response.authority:
        if records.rdtype == dns.rdatatype.NS and records.name != dns.name.root:
            raise ValueError(f"{records.name} is delegated to {records[0]}: set Server to that zone's primary server")
    code = dns.rcode.to_text(response.rcode())
    raise ValueError(f"the server has no zone for that name ({code}): check Server, or set Zone")


async def _query(message: dns.message.Message, addresses: list[str], port: int) -> dns.message.Message:
    for address in addresses[:-1]:
        with suppress(OSError, dns.exception.Timeout):
            return await dns.asyncquery.tcp(message, address, UPDATE_TIMEOUT_S, port)
    return await dns.asyncquery.tcp(message, addresses[-1], UPDATE_TIMEOUT_S, port)
