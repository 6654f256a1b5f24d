"""Reads the join and bootstrap settings from a Consul configuration. Pure."""

from __future__ import annotations

import base64
import binascii
from collections.abc import Iterable

from node.auto_join.errors import AutoJoinError
from node.auto_join.sources import is_source, parse_source
from node.consul_config.addresses import BadAddress, expand_templates
from node.consul_config.agent import Joining
from node.consul_config.host import Interfaces
from node.consul_config.parsed_config import ParsedConfig
from node.join_port.port import is_loopback_target

KEY_BYTES = (16, 24, 32)


def read_joining(parsed: ParsedConfig, host: Interfaces, *, dev: bool, is_final: bool, local: bool) -> Joining:
    """Return how the agent joins or bootstraps a cluster, recording any errors in the `ParsedConfig`.

    An agent that has the shared secret but no server address waits for an ``agent/join`` request. ``local`` is
    whether all of the agent's own addresses are on loopback. ``is_final`` is False if flags may still add settings.
    """
    server = parsed.boolean("server")
    addresses = read_join_entries(parsed, ("retry_join", "start_join"), host)
    initial_servers = 1 if server and (parsed.boolean("bootstrap") or dev) else parsed.integer("bootstrap_expect")
    if initial_servers and not server:
        parsed.add_error("bootstrap_expect", "needs server = true")
    secret = parsed.text("encrypt")
    if secret and not _is_key(secret):
        parsed.add_error("encrypt", "must be a key from `lictor keygen`: 32 bytes in base64, the same on all hosts")
    port = max(parsed.integer("ports.serf_lan", 8301), 0)
    keyless = not secret and local and port > 0 and (dev if server else all(map(is_loopback_target, addresses)))
    if not secret and not keyless and initial_servers != 1 and (is_final or addresses or initial_servers):
        is_standalone = server and not (addresses or initial_servers)
        hint = ". For a single-server cluster, set bootstrap_expect = 1" if is_standalone else ""
        if not server:
            hint = ". Without it, an agent can join only a -dev server, with all addresses on loopback"
        parsed.add_error(
            "encrypt",
            "is missing: hosts need a shared secret to join. Create one with `lictor keygen` and use it on all "
            f"hosts, or join this host with a token: lictor agent -join SERVER:8300 -token-file FILE{hint}",
        )
    return Joining(
        addresses=addresses,
        port=port,
        secret=secret,
        keyless=keyless,
        bootstrap_expect=initial_servers,
        interval_s=parsed.seconds("retry_interval", "30s"),
        attempts_max=parsed.integer("retry_max"),
    )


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
    except (ValueError, binascii.Error):
        return False
