"""Configuration entries, discovery chains, and batches of changes."""

from collections.abc import Sequence
from typing import Any, cast

from node.api.client.subject import Body, Params, Read, Subject, quote
lazy from node.api.client.results import ChainResponse

_CONFIG = "/v1/config"
Entry = dict[str, Any]
"""A configuration entry. Its kind decides its fields; see `raftstate.entries.kinds`."""


class Config(Subject):
    """``api.config``."""

    def entries(self, kind: str, params: Params = ()) -> Read[list[Entry]]:
        """The entries of a kind."""
        return self._read(f"{_CONFIG}/{quote(kind)}", params)

    def entry(self, kind: str, name: str, params: Params = ()) -> Read[Entry]:
        """One entry."""
        return self._read(f"{_CONFIG}/{quote(kind)}/{quote(name)}", params)

    def put(self, entry: Body, params: Params = ()) -> bool:
        """Write an entry; return False if ``cas`` does not match."""
        return bool(self._call("PUT", _CONFIG, entry, params))

    def delete(self, kind: str, name: str, params: Params = ()) -> bool:
        """Delete an entry. With ``cas``, return whether it matched."""
        path = f"{_CONFIG}/{quote(kind)}" + (f"/{quote(name)}" if name else "")
        return bool(self._call("DELETE", path, params=params))

    def chain(self, service: str) -> Read[ChainResponse]:
        """A service's compiled discovery chain."""
        return self._read(f"/v1/discovery-chain/{quote(service)}")

    def apply_batch(self, operations: Sequence[Body]) -> None:
        """Apply changes of entries, intentions, policies, roles and keys atomically."""
        self._sender.put("/v1/batch", operations)

    def check_batch(self, operations: Sequence[Body]) -> None:
        """Raise the error that applying a batch would."""
        self._sender.put("/v1/batch/check", operations)

    def batch_warnings(self, operations: Sequence[Body]) -> list[str]:
        """Return the warnings about a batch, without applying it."""
        warnings = self._call("PUT", "/v1/batch/warnings", operations)
        return list(map(str, warnings)) if isinstance(warnings, list) else []

    def changed_secrets(self, operations: Sequence[Body]) -> list[list[str]]:
        """Return, for each operation, the secret fields that differ from the stored ones."""
        return cast("list[list[str]]", self._call("PUT", "/v1/batch/secrets", operations))
