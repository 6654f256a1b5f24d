"""Reads the join and bootstrap settings from a Consul configuration. Pure."""

from __future__ import annotations

import base64
import binascii

from node.consul_config.addresses import BadAddress, filled_in
from node.consul_config.agent import Joining
from node.consul_config.host import Interfaces
from node.consul_config.reading import Reading

KEY_BYTES = (16, 24, 32)


def joining_of(read: Reading, host: Interfaces, *, dev: bool, complete: bool) -> Joining:
    """Return how the agent joins or bootstraps a cluster, recording any errors in the `Reading`.

    An agent that has the shared secret but no server address waits for an ``agent/join`` request.
    """
    server = read.boolean("server")
    addresses = tuple(
        dict.fromkeys((*addresses_in(read, "retry_join", host), *addresses_in(read, "start_join", host)))
    )
    if any("provider=" in address for address in addresses):
        read.fault("retry_join", "cloud auto-join is not supported: list the servers' addresses, or a DNS name")
    initial_servers = 1 if server and (read.boolean("bootstrap") or dev) else read.integer("bootstrap_expect")
    if initial_servers and not server:
        read.fault("bootstrap_expect", "needs server = true")
    secret = read.text("encrypt")
    if secret and not _is_key(secret):
        read.fault("encrypt", "must be a key from `lictor keygen`: 32 bytes in base64, the same on all hosts")
    if not secret and initial_servers != 1 and (complete or addresses or initial_servers):
        own = server and not (addresses or initial_servers)
        hint = ". For a single-server cluster, set bootstrap_expect = 1" if own else ""
        read.fault(
            "encrypt",
            "is missing: hosts need a shared secret to join. Create one with `lictor keygen` and use it on all "
            f"hosts, or join this host with a token: lictor agent -join SERVER:8300 -token-file FILE{hint}",
        )
    return Joining(
        addresses=addresses,
        port=max(read.integer("ports.serf_lan", 8301), 0),
        secret=secret,
        founders=initial_servers,
        interval_s=read.seconds("retry_interval", "30s"),
        attempts_max=read.integer("retry_max"),
    )


def addresses_in(read: Reading, key: str, host: Interfaces) -> list[str]:
    """Return a list of addresses and names with its templates filled in."""
    try:
        texts = [(text, filled_in(text, host)) for text in read.rows(key)]
    except BadAddress as error:
        read.fault(key, str(error))
        return []
    return [item for text, found in texts for item in ([text] if text == found else found.split())]


def _is_key(text: str) -> bool:
    """Whether a string is a valid ``encrypt`` key."""
    try:
        return len(base64.b64decode(text, validate=True)) in KEY_BYTES
    except (ValueError, binascii.Error):
        return False
