"""Each datacenter has its own cluster key, so the sender decrypts secrets and the receiver re-encrypts them."""

from collections.abc import Mapping
from functools import partial
from typing import Any, Protocol

from msgspec.structs import replace

from raftstate.entries import key_material
from raftstate.model.rows.acl import Token
from raftstate.state import commands as c
from raftstate.state.setting_tables import ConfigEntry


class TokenSecrets(Protocol):
    """See `node.server.backend.token_secrets`."""

    def seal(self, name: str, secret: str) -> bytes: ...
    def open(self, sealed: Mapping[str, bytes]) -> dict[str, str]: ...


class GatewayKeys(Protocol):
    """See `node.server.backend.gateway_keys`."""

    def encrypt_if_plain(self, kind: str, name: str, key: str) -> str: ...
    def decrypt_if_sealed(self, kind: str, name: str, key: str) -> str: ...


class Sealing:
    """Converts the secrets of global objects, and of commands that write them. Other values pass unchanged."""

    def __init__(self, secrets: TokenSecrets, keys: GatewayKeys) -> None:
        self._secrets = secrets
        self._keys = keys

    def unseal(self, value: Any) -> Any:
        """Return a value with its secrets in plain text."""
        match value:
            case Token() if value.sealed_secret:
                secret = self._secrets.open({value.accessor_id: value.sealed_secret}).get(value.accessor_id, "")
                return replace(value, sealed_secret=secret.encode())
            case c.UpsertToken():
                return replace(value, token=self.unseal(value.token))
            case ConfigEntry() | c.SetConfigEntry():
                decrypt = partial(self._keys.decrypt_if_sealed, value.kind, value.name)
                return replace(value, entry=key_material.with_secret(value.kind, value.entry, decrypt))
            case _:
                return value

    def seal(self, value: Any) -> Any:
        """Return a value with its secrets encrypted. Equal secrets give equal results."""
        match value:
            case Token() if value.sealed_secret:
                sealed = self._secrets.seal(value.accessor_id, value.sealed_secret.decode())
                return replace(value, sealed_secret=sealed)
            case c.UpsertToken():
                return replace(value, token=self.seal(value.token))
            case ConfigEntry():  # a command's entry is sealed when it is admitted
                encrypt = partial(self._keys.encrypt_if_plain, value.kind, value.name)
                return replace(value, entry=key_material.with_secret(value.kind, value.entry, encrypt))
            case _:
                return value
