"""Consul's ``connect.ca_provider`` and the provider's part of ``connect.ca_config``. Pure."""

from __future__ import annotations

from typing import Any

import msgspec

from node.config.consul.keys import OPEN_TABLES
from node.config.consul.parsed_config import ParsedConfig
from node.config.vault_settings import BUILT_IN, VAULT, parse_vault
from node.errors import BadRequest
from raftstate.model.values.input_warnings import WarningsTo

PROVIDER = "connect.ca_provider"
TABLE = "connect.ca_config"
TTL = f"{TABLE}.intermediate_cert_ttl"


def read_vault(parsed: ParsedConfig) -> dict[str, Any]:
    """Return a server's Vault settings; empty if it has none. The mesh works without them, so errors only warn."""
    provider = parsed.text(PROVIDER, BUILT_IN)
    settings = dict(parsed.other_keys.get(TABLE, {}))
    if provider != VAULT:
        if provider != BUILT_IN:
            parsed.ignore(PROVIDER, "the only external provider is vault. For another CA, use `lictor ca csr`")
        if parsed.is_set(TTL):
            parsed.ignore(TTL, "it applies only to Vault. To replace the root, run `lictor ca rotate`")
        if settings:
            parsed.notes.setdefault(OPEN_TABLES[TABLE], []).extend(f"{TABLE}.{name}" for name in settings)
        return {}
    if not parsed.boolean("server"):
        parsed.notes.setdefault("only servers contact Vault", []).append(PROVIDER)
        return {}
    try:
        with WarningsTo(parsed.warnings.append):
            vault = parse_vault(settings | {"IntermediateCertTTL": parsed.text(TTL)}, f"{TABLE}.")
    except BadRequest as error:
        parsed.ignore(PROVIDER, f"{error} (in {TABLE})")
        return {}
    return dict(msgspec.to_builtins(vault))
