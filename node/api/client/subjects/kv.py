"""The key/value store."""

from node.api.client.subject import Params, Read, Subject, quote, require_utf8, switches
lazy from node.api.client.results import KVEntry


class Kv(Subject):
    """``api.kv``."""

    def entries(self, key: str, *, recurse: bool = False, verbatim: bool = False) -> Read[list[KVEntry]]:
        """A key's entry, or all entries with that prefix; 404 if there is none. See `key_path` for ``verbatim``."""
        return self._read(key_path(key, verbatim=verbatim), switches(recurse=recurse))

    def keys(self, prefix: str, separator: str | None = None, *, verbatim: bool = False) -> Read[list[str]]:
        """The keys with a prefix, each up to the next ``separator``; 404 if there is none."""
        params = {"keys": ""} if separator is None else {"keys": "", "separator": separator}
        return self._read(key_path(prefix, verbatim=verbatim), params)

    def put(self, key: str, value: bytes, params: Params = ()) -> bool:
        """Write a key; return False if ``cas``, ``acquire`` or ``release`` has failed."""
        require_utf8(key)
        return bool(self._call("PUT", key_path(key), value, params))

    def delete(self, key: str, params: Params = (), *, verbatim: bool = False) -> bool:
        """Delete a key; return False if ``cas`` does not match."""
        return bool(self._call("DELETE", key_path(key, verbatim=verbatim), params=params))


def key_path(key: str, *, verbatim: bool = False) -> str:
    """Return the path of a key. Its slashes are kept, except for leading ones; with ``verbatim``, all are encoded."""
    parts = [key] if verbatim else key.lstrip("/").split("/")
    return f"/v1/kv/{'/'.join(map(quote, parts))}"
