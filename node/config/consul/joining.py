"""Reads the join and bootstrap settings from a Consul configuration. Pure."""

import base64
import binascii
from collections.abc import Iterable

from node.config import trusted_network
from node.config.auto_join.errors import AutoJoinError
from node.config.auto_join.sources import is_source, parse_source
from node.config.consul.addresses import BadAddress, expand_templates
from node.config.consul.agent import Joining, RpcTls
from node.config.consul.host import Host, Interfaces
from node.config.consul.parsed_config import ParsedConfig
from node.config.settings import is_loopback
from raftstate.model.values.address import split_host_port

KEY_BYTES = (16, 24, 32)
NEEDS_PROOF = (
    "hosts need a shared secret to join. Create one with `lictor keygen` and use it on all hosts, give them TLS "
    "certificates (ca_file, cert_file and key_file), or join this host with a token: lictor agent -join SERVER:8300 "
    f"-token-file FILE. Or, {trusted_network.ADVICE} on all agents"
)
UNVERIFIED = "verify_server_hostname has no effect, so any host with `encrypt` can become a server of a new cluster"
UNVERIFIED_PEERS = (
    "servers verify each other's certificates only with ca_file, cert_file, key_file and verify_server_hostname"
)


def read_joining(parsed: ParsedConfig, host: Host, *, dev: bool, is_final: bool, local: bool) -> Joining:
    """Return how the agent joins or bootstraps a cluster, recording any errors in the `ParsedConfig`.

    An agent that has no server address waits for an ``agent/join`` request. ``local`` is whether all of the agent's
    own addresses are on loopback. ``is_final`` is False if flags may still add settings.
    """
    server = parsed.boolean("server")
    addresses = read_join_entries(parsed, ("retry_join", "start_join"), host.interfaces)
    initial_servers = 1 if server and (parsed.boolean("bootstrap") or dev) else parsed.integer("bootstrap_expect")
    if initial_servers and not server:
        parsed.add_error("bootstrap_expect", "needs server = true")
    secret = parsed.text("encrypt")
    if secret and not _is_key(secret):
        parsed.add_error("encrypt", "must be a key from `lictor keygen`: 32 bytes in base64, the same on all hosts")
    port = max(parsed.integer("ports.serf_lan", 8301), 0)
    if (token_file := parsed.text("join_token_file")) and initial_servers:
        parsed.add_error("join_token_file", "is for joining a running cluster: remove it, or bootstrap_expect")
    tls_files = _read_tls(parsed, host)
    verify_incoming = parsed.boolean(_tls_key(parsed, "verify_incoming"))
    with_ca = tls_files if tls_files is not None and tls_files.ca else None
    verifies_incoming = server and verify_incoming and with_ca is not None
    tls = with_ca if with_ca and (not secret or with_ca.verify_server_hostname or verifies_incoming) else None
    auto_encrypt = parsed.boolean("auto_encrypt.allow_tls" if server else "auto_encrypt.tls")
    has_token = any(map(parsed.boolean, ("acl.tokens.agent", "acl.tokens.default", "acl.enable_token_persistence")))
    has_proof = bool(secret or (tls and (tls.cert_file or (auto_encrypt and has_token))))
    may_join = has_proof or host.trusts_network or bool(token_file)
    keyless = not may_join and local and port > 0 and (dev if server else all(map(_is_loopback_target, addresses)))
    if keyless and not server:
        parsed.warnings.append("encrypt is not set, so this agent can join only a -dev server on this host")
    elif not (may_join or keyless or initial_servers == 1):
        if is_final or addresses or initial_servers:
            is_standalone = server and not (addresses or initial_servers)
            hint = ". For a single-server cluster, set bootstrap_expect = 1" if is_standalone else ""
            if auto_encrypt and not server:
                hint = ". auto_encrypt can take its place together with ca_file and acl.tokens.agent"
            parsed.add_error("encrypt", f"is missing: {NEEDS_PROOF}{hint}")
        else:
            parsed.warnings.append(f"this agent has no way to find its cluster: set retry_join. Also, {NEEDS_PROOF}")
    if host.trusts_network:
        parsed.warnings.append(trusted_network.WARNING)
    return Joining(
        addresses=addresses,
        port=port,
        secret=secret,
        keyless=keyless,
        tls=None if keyless else tls,
        tls_files=tls_files,
        verifies_incoming=verifies_incoming and bool(secret),
        verifies_clients=verify_incoming and (parsed.denies_by_default() or not auto_encrypt),
        verifies_server=_verifies_server(parsed, has_ca=with_ca is not None, is_certified=tls is not None),
        auto_encrypt=auto_encrypt,
        trusts_network=host.trusts_network,
        bootstrap_expect=initial_servers,
        token_file=token_file,
        server_port=parsed.integer("ports.server", 8300),
    )


def _tls_key(parsed: ParsedConfig, name: str) -> str:
    return parsed.tls_key(name, "internal_rpc")


def _verifies_server(parsed: ParsedConfig, *, has_ca: bool, is_certified: bool) -> bool:
    """Return `Joining.verifies_server`, and warn of the keys that ask for it in vain."""
    outgoing = _tls_key(parsed, "verify_outgoing")
    hostname = _tls_key(parsed, "verify_server_hostname")
    if parsed.boolean("server"):
        if parsed.boolean(outgoing) and not is_certified and not parsed.boolean(hostname):
            parsed.ignore(outgoing, UNVERIFIED_PEERS)
        return False
    enabled = list(filter(parsed.boolean, (outgoing, hostname)))
    for key in () if has_ca else enabled:
        parsed.ignore(key, "without ca_file or ca_path, this agent cannot verify the server that it joins")
    return has_ca and bool(enabled)


def _read_tls(parsed: ParsedConfig, host: Host) -> RpcTls | None:
    """Return the certificates, if a server has a key pair, or a client agent a CA."""
    ca_file, ca_path, cert_file, key_file = (
        host.path(parsed.text(_tls_key(parsed, name))) for name in ("ca_file", "ca_path", "cert_file", "key_file")
    )
    verify_server_hostname = parsed.boolean(_tls_key(parsed, "verify_server_hostname"))
    has_pair = bool(cert_file and key_file)
    has_ca = bool(ca_file or ca_path)
    is_server = parsed.boolean("server")
    if is_server and verify_server_hostname and not (has_ca and has_pair):
        parsed.warnings.append(f"{UNVERIFIED}: set ca_file, cert_file and key_file")
    if not (has_pair if is_server else has_ca):
        return None
    name = f"server.{parsed.text('datacenter', 'dc1')}.{parsed.text('domain', 'consul').rstrip('.')}".lower()
    return RpcTls(ca_file or ca_path, cert_file if has_pair else "", key_file, name, verify_server_hostname)


def read_join_entries(parsed: ParsedConfig, keys: Iterable[str], host: Interfaces) -> tuple[str, ...]:
    """Return the addresses, names and validated auto-join entries of lists such as ``retry_join``."""
    entries: list[str] = []
    for key in keys:
        entries += _expand(parsed, key, [text for text in parsed.rows(key) if not is_source(text)], host)
        for entry in filter(is_source, parsed.rows(key)):
            try:
                parsed.warnings += [f"{key}: {warning}" for warning in parse_source(entry).warnings]
            except AutoJoinError as error:
                parsed.add_error(key, str(error))
            entries.append(entry)
    return tuple(dict.fromkeys(entries))


def read_addresses(parsed: ParsedConfig, key: str, host: Interfaces) -> list[str]:
    """Return a list of addresses and names with its templates filled in."""
    return _expand(parsed, key, parsed.rows(key), host)


def _expand(parsed: ParsedConfig, key: str, values: list[str], host: Interfaces) -> list[str]:
    try:
        texts = [(text, expand_templates(text, host)) for text in values]
    except BadAddress as error:
        parsed.add_error(key, str(error))
        return []
    return [item for text, expanded in texts for item in ([text] if text == expanded else expanded.split())]


def _is_key(text: str) -> bool:
    """Whether a string is a valid ``encrypt`` key."""
    try:
        return len(base64.b64decode(text, validate=True)) in KEY_BYTES
    except ValueError, binascii.Error:
        return False


def _is_loopback_target(address: str) -> bool:
    """Whether ``HOST`` or ``HOST:PORT`` is on loopback."""
    return is_loopback(split_host_port(address, 0)[0])
