"""``lictor kv export`` and ``lictor kv import``. Both hold one large value, or a few small ones, in memory."""

import base64
import hashlib
import json
import sys
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import nullcontext
from itertools import chain
from typing import IO, Any

from cli.api.client import Api
from cli.api.undo_hint import undoable
from cli.commands.kv.leading_slash import reads_verbatim
from cli.commands.kv.values import decode_base64
from cli.errors import CliError, NoAgent, Rejected, UsageError, UserFacingError
from cli.terminal.flags import Args
from cli.terminal.input.files import lower_keys, source_name
from cli.terminal.input.json_list import NotAList, NoText, list_items, text_blocks
from cli.terminal.output import echo, json_for_stdout, one_line
from node.api.client.subjects.catalog import TXN_BYTES_MAX, TXN_KEYS_MAX
from node.config.input.json_text import BadText
from raftstate.model.values.input_warnings import warn
lazy from node.api.client.results import KVEntry

IN_MEMORY_BYTES_MAX = 16 << 20
"""More than this goes to a temporary file, which has no name and which only its owner can read."""
_HINT = "Give @FILE to read a file, - to read stdin"

Entry = tuple[str, int, bytes]
"""A key, its flags and its value."""


def export_keys(args: Args) -> None:
    """Print the keys with this prefix, and their values, as JSON."""
    prefix = args.positional[0] if args.positional else ""
    api = Api.of(args)
    verbatim = reads_verbatim(api, prefix, is_prefix=True)
    # The response is stored first, so that it can be retried, and a slow reader of the output does not hold it up.
    with tempfile.SpooledTemporaryFile(IN_MEMORY_BYTES_MAX) as body:
        response = api.kv.entries(prefix, recurse=True, verbatim=verbatim).download(body, accepted=(404,))
        has_rows = response.status == 200 and body.tell() > len(b"[]\n")
        api.report_filtered(response, is_empty=not has_rows)
        body.seek(0)
        try:
            _print_rows(list_items(text_blocks(body)) if has_rows else ())
        except BadText as error:
            raise CliError(f"the agent's response is not JSON: {error}. Is this a Lictor agent?") from None


def _print_rows(rows: Iterable[KVEntry]) -> None:
    separator = "[\n"
    for row in rows:
        exported = {"key": row["Key"], "flags": row["Flags"], "value": row["Value"] or ""}
        text = json_for_stdout(json.dumps(exported, indent=2, ensure_ascii=False))
        sys.stdout.write(separator + "  " + text.replace("\n", "\n  "))
        separator = ",\n"
    echo("[]" if separator == "[\n" else "\n]")


def import_keys(args: Args) -> None:
    """Write the keys of an export."""
    last_line = ""  # it follows the hint
    with tempfile.SpooledTemporaryFile(IN_MEMORY_BYTES_MAX) as checked:
        _store(_warning_of_duplicates(_entries(args.positional[0])), checked)  # so that all are checked first
        with Api.of(args).one_connection() as reader, undoable(args, reader, is_series=True) as api:
            try:
                for key in _write(api, _batches(_stored(checked, args.text("prefix")))):
                    echo(last_line, end="")
                    last_line = f"Imported: {one_line(key)}\n"
            except UserFacingError, KeyboardInterrupt:
                echo(last_line, end="")
                raise
    echo(last_line, end="")


def _batches(entries: Iterable[Entry]) -> Iterator[list[Entry]]:
    """Yield the entries of each write. A repeated key begins a new one, so that the history has both values."""
    batch: list[Entry] = []
    batch_size = 0
    for key, flags, value in entries:
        size = len(key) + len(value)
        is_full = len(batch) == TXN_KEYS_MAX or batch_size + size > TXN_BYTES_MAX
        if batch and (is_full or any(key == other for other, _, _ in batch)):
            yield batch
            batch = []
            batch_size = 0
        batch.append((key, flags, value))
        batch_size += size
    if batch:
        yield batch


def _write(api: Api, batches: Iterable[list[Entry]]) -> Iterator[str]:
    """Yield each key once it is written. Undo needs all request IDs in turn, so that of a refusal is used again."""
    ids = api.request_ids
    for batch in batches:
        id = next(ids)
        api.request_ids = iter([id])
        if len(batch) > 1 and _write_together(api, batch):
            yield from (key for key, _, _ in batch)
            continue
        api.request_ids = chain([id], ids)
        for key, flags, value in batch:
            api.kv.put(key, value, {"flags": str(flags)})
            yield key


def _write_together(api: Api, batch: list[Entry]) -> bool:
    """Write keys in a transaction. Return False if it was refused as a whole, for example for its size."""
    operations = [
        {"KV": {"Verb": "set", "Key": key.lstrip("/"), "Flags": flags, "Value": base64.b64encode(value).decode()}}
        for key, flags, value in batch
    ]
    try:
        api.catalog.transact(operations)
    except NoAgent:  # a reverse proxy may be in the way
        return False
    except Rejected as error:
        if error.status != 409:
            return False
        raise _failed_operation(error, batch) from None
    return True


def _failed_operation(error: Rejected, batch: list[Entry]) -> Rejected:
    try:
        first = json.loads(str(error))["Errors"][0]
        key, _, _ = batch[first["OpIndex"]]
        return Rejected(f"cannot import {one_line(key)}: {first['What']}. Only the listed keys were written", 409)
    except ValueError, LookupError, TypeError:
        return error


def _stored(file: IO[bytes], prefix: str) -> Iterator[Entry]:
    while header := file.readline():
        key, flags, size = json.loads(header)
        target = f"{prefix.rstrip('/')}/{key.lstrip('/')}" if prefix else key
        yield target, flags, file.read(size)


def _store(entries: Iterable[Entry], file: IO[bytes]) -> None:
    try:
        for key, flags, value in entries:
            file.write(json.dumps([key, flags, len(value)]).encode() + b"\n" + value)
        file.seek(0)
    except OSError as error:
        raise CliError(f"cannot store the checked keys: {error.strerror}. Set TMPDIR to a larger disk") from None


def _warning_of_duplicates(entries: Iterable[Entry]) -> Iterator[Entry]:
    seen: dict[str, tuple[int, bytes]] = {}
    for position, (key, flags, value) in enumerate(entries):
        digest = hashlib.blake2b(b"%d %b" % (flags, value), digest_size=16).digest()
        first_position, first_digest = seen.setdefault(key, (position, digest))
        if first_digest != digest:
            warn(f"entries {first_position + 1} and {position + 1} give {key} different values; the last one is kept")
        yield key, flags, value


def _entries(argument: str) -> Iterator[Entry]:
    try:
        for position, item in enumerate(list_items(_text_of(argument))):
            yield _entry(item, position)
    except NoText:
        raise UsageError(f"{source_name(argument.removeprefix('@')).strip() or 'the data'} is empty") from None
    except NotAList:
        problem = "the data must be a JSON list, as written by lictor kv export or consul kv export"
        raise UsageError(f"{problem}. {_HINT}") from None
    except BadText as error:
        raise UsageError(f"the data is not JSON: {error}. {_HINT}") from None


def _text_of(argument: str) -> Iterator[str]:
    if argument != "-" and not argument.startswith("@"):
        yield argument
        return
    source = argument.removeprefix("@")
    try:
        with nullcontext(sys.stdin.buffer) if source == "-" else open(source, "rb") as file:
            yield from text_blocks(file)
    except OSError as error:
        raise UsageError(f"cannot read {source}: {error.strerror}") from None


def _entry(entry: Any, position: int) -> Entry:
    """Check and decode an item of an export."""
    where = f"entry {position + 1}"
    if not isinstance(entry, dict):
        raise UsageError(f"{where} is not an object with key, flags and value")
    fields = lower_keys(entry, where)
    key = fields.pop("key", None)
    flags = fields.pop("flags", 0)
    value = fields.pop("value", "")
    for name in ("namespace", "partition"):
        if fields.pop(name, "") not in ("", "default"):
            raise UsageError(f"{where} has a non-default {name}, which Lictor does not support. Remove that field")
    if fields:
        raise UsageError(f"{where} has an unknown field: {', '.join(fields)}")
    if not isinstance(key, str) or not key or not isinstance(flags, int) or not isinstance(value, str | None):
        raise UsageError(f"{where} needs a key (string), flags (number) and a value (base64)")
    return key, flags, decode_base64(value or "", key)
