"""``lictor kv export`` and ``lictor kv import``. Both hold one value at a time in memory."""

from __future__ import annotations

import hashlib
import json
import sys
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import nullcontext
from typing import IO, TYPE_CHECKING, Any

from cli.api.client import Api
from cli.api.undo_hint import undoable
from cli.commands.kv.values import decode_base64
from cli.errors import CliError, UsageError
from cli.terminal.flags import Args
from cli.terminal.input.files import lower_keys, source_name
from cli.terminal.input.json_list import NotAList, NoText, list_items, text_blocks
from cli.terminal.output import echo, json_for_stdout, one_line
from node.config.input.json_text import BadText
from raftstate.model.values.input_warnings import warn

if TYPE_CHECKING:
    from node.api.client.results import KVEntry

IN_MEMORY_BYTES_MAX = 16 << 20
"""More than this goes to a temporary file, which has no name and which only its owner can read."""
_HINT = "Give @FILE to read a file, - to read stdin"

Entry = tuple[str, int, bytes]
"""A key, its flags and its value."""


def export_keys(args: Args) -> None:
    """Print the keys with this prefix, and their values, as JSON."""
    prefix = args.positional[0] if args.positional else ""
    api = Api.of(args)
    # The response is stored first, so that it can be retried, and a slow reader of the output does not hold it up.
    with tempfile.SpooledTemporaryFile(IN_MEMORY_BYTES_MAX) as body:
        response = api.kv.entries(prefix, recurse=True).download(body, accepted=(404,))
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
    prefix = args.text("prefix")
    last_line = ""  # it follows the hint
    with tempfile.SpooledTemporaryFile(IN_MEMORY_BYTES_MAX) as checked:
        _store(_warning_of_duplicates(_entries(args.positional[0])), checked)  # so that all are checked first
        with undoable(args, Api.of(args), is_series=True) as api:
            while header := checked.readline():
                key, flags, size = json.loads(header)
                echo(last_line, end="")
                target = f"{prefix.rstrip('/')}/{key.lstrip('/')}" if prefix else key
                api.kv.put(target, checked.read(size), {"flags": str(flags)})
                last_line = f"Imported: {one_line(target)}\n"
    echo(last_line, end="")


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
