"""Which key ``/a`` means: ``a``, which ``kv put /a`` writes, or ``/a``, which the HTTP API can store.

A token that may write ``/a`` must not thereby change what others read from ``a``, so ``a`` comes first.
"""

import shlex

from cli.api.client import Api
from cli.errors import CliError


def reads_verbatim(api: Api, key: str, *, is_prefix: bool) -> bool:
    """Whether a key or prefix is stored only with its leading slash."""
    return _has_slashed(api, key, is_prefix=is_prefix) and not _exists(api, key.lstrip("/"), is_prefix=is_prefix)


def deletes_verbatim(api: Api, key: str, *, is_prefix: bool, index: str | None) -> bool:
    """Like `reads_verbatim`. If both exist, the ``index`` of a check-and-set chooses; otherwise raise CliError."""
    if not _has_slashed(api, key, is_prefix=is_prefix):
        return False
    plain = key.lstrip("/")
    if not _exists(api, plain, is_prefix=is_prefix):
        return True
    if is_prefix:
        raise CliError(
            f"nothing was deleted: some keys begin with {plain!r}, and others with {key!r}. "
            "Omit the slash to delete the first. Delete the others one by one, or as a folder in the web UI"
        )
    slashed_index = _modify_index(api, key)
    if index is None:
        raise CliError(
            f"nothing was deleted: both {plain!r} and {key!r} exist. Omit the slash to delete the first. "
            f"To delete the second: lictor kv delete -cas -modify-index {slashed_index} {shlex.quote(key)}"
        )
    return index == str(slashed_index)


def _has_slashed(api: Api, key: str, *, is_prefix: bool) -> bool:
    """The prefix ``/`` always means all keys."""
    return key.startswith("/") and not (is_prefix and key == "/") and _exists(api, key, is_prefix=is_prefix)


def _exists(api: Api, key: str, *, is_prefix: bool) -> bool:
    """Whether the token sees exactly this key or prefix. Consul would redirect a leading slash to another one."""
    if not is_prefix:
        return bool(key) and _modify_index(api, key) is not None
    response = api.kv.keys(key, "/", verbatim=True).send(accepted=(403, 404))
    return response.status == 200 and any(name.startswith(key) for name in response.json())


def _modify_index(api: Api, key: str) -> int | None:
    response = api.kv.entries(key, verbatim=True).send(accepted=(403, 404))
    rows = response.json() if response.status == 200 else []
    return next((row["ModifyIndex"] for row in rows if row["Key"] == key), None)
