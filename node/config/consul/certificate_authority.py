"""Consul's ``connect.ca_provider`` and the provider's part of ``connect.ca_config``. Pure."""

from typing import Any

import msgspec

from node.config.consul.keys import OPEN_TABLES
from node.config.consul.parsed_config import ParsedConfig
from node.config.vault_settings import BUILT_IN, CREDENTIAL_DIRECTORIES, VAULT, VaultSettings, parse_vault
from node.errors import BadRequest
from raftstate.model.values.input_warnings import WarningsTo

PROVIDER = "connect.ca_provider"
TABLE = "connect.ca_config"
TTL = f"{TABLE}.intermediate_cert_ttl"
DIRECTORIES = "token_dirs"


def read_vault(parsed: ParsedConfig) -> dict[str, Any]:
    """Return a server's Vault settings; empty if it has none. The mesh works without them, so errors only warn."""
    vault = _vault_settings(parsed)
    _check_token_dirs(parsed, vault)
    return dict(msgspec.to_builtins(vault)) if vault is not None else {}


def _check_token_dirs(parsed: ParsedConfig, vault: VaultSettings | None) -> None:
    if not parsed.is_set(DIRECTORIES):
        return
    method = vault.auth_method if vault is not None else None
    if method is not None and method.files:
        files = " and ".join(method.files.values())
        parsed.add_error(
            DIRECTORIES,
            f"is not supported, and Vault's auth method reads {files}. If that is intended, remove this key",
        )
    else:
        parsed.ignore(DIRECTORIES, f"the API accepts only Vault credentials in {', '.join(CREDENTIAL_DIRECTORIES)}")


def _vault_settings(parsed: ParsedConfig) -> VaultSettings | None:
    provider = parsed.text(PROVIDER, BUILT_IN)
    settings = dict(parsed.other_keys.get(TABLE, {}))
    if provider != VAULT:
        if provider != BUILT_IN:
            parsed.ignore(PROVIDER, "the only external provider is vault. For another CA, use `lictor ca csr`")
        if parsed.is_set(TTL):
            parsed.ignore(TTL, "it applies only to Vault. To replace the root, run `lictor ca rotate`")
        if settings:
            parsed.notes.setdefault(OPEN_TABLES[TABLE], []).extend(f"{TABLE}.{name}" for name in settings)
        return None
    if not parsed.boolean("server"):
        parsed.notes.setdefault("only servers contact Vault", []).append(PROVIDER)
        return None
    try:
        with WarningsTo(parsed.warnings.append):
            return parse_vault(settings | {"IntermediateCertTTL": parsed.text(TTL)}, f"{TABLE}.")
    except BadRequest as error:
        parsed.ignore(PROVIDER, f"{error} (in {TABLE})")
        return None
