"""``lictor apply`` and ``lictor export``: a cluster's intentions, entries, policies, roles and keys as files."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from cli.client import API_FLAGS, QUERY_FLAGS, Api
from cli.commands.apply_entry_jwt import plan_with_entry_jwts
from cli.commands.apply_formats import SUFFIXES, EmptyFile, read_documents, write_document
from cli.commands.apply_plan import Change, body, joined, lines_of, parts_of, summary
from cli.commands.apply_rows import IsStored, Row, Wanted, document_of, rows_of
from cli.commands.apply_state import EXPORTED, StoredRows, export_rows, held_rows
from cli.commands.files import HCL, files_of, named
from cli.errors import CliError, Refused, UsageError
from cli.flags import Args, Commands, Flag
from cli.output import Styled, note, output_name, print_json, say

EXIT_DIFFERENT = 2
_COLOURS = {"+": "green", "~": "yellow", "-": "red"}

commands = Commands()


@commands.add(
    "apply",
    Flag("f", "a file in HCL, YAML or JSON, a directory of such, or - for stdin; may be repeated", "FILE", many=True),
    Flag("dry-run", "show the differences and change nothing", switch=True),
    Flag("detailed-exitcode", "with -dry-run: exit code 2 if there are differences", switch=True),
    Flag("prune", "delete what the files do not have, of the kinds that they have", switch=True),
    Flag("json", "print the changes as JSON", switch=True),
    *API_FLAGS,
    words="[FILE…]",
    example="-f mesh.hcl --dry-run",
)
def apply(args: Args) -> int:
    """Make intentions, configuration entries, policies, roles and keys as the files say, all or none."""
    sources = [*args.many("f"), *args.words]
    if not sources:
        raise UsageError("lictor apply: name the files: -f mesh.hcl")
    if args.on("detailed-exitcode") and not args.on("dry-run"):
        raise UsageError("lictor apply: -detailed-exitcode goes with -dry-run")
    api = Api.of(args)
    wanted = read_wanted(sources, api, prune=args.on("prune"))
    held = held_rows(api, wanted, prune=args.on("prune"))
    changes = plan_with_entry_jwts(api, wanted, held, prune=args.on("prune"))
    _require_together(changes, held)
    if not args.on("json"):
        show(changes)
    if changes and not args.on("dry-run"):
        write(api, changes)
        if not args.on("json"):
            say("Applied.")
    if args.on("json"):
        print_json({"Changes": [_json(change) for change in changes], "Applied": not args.on("dry-run")})
    return EXIT_DIFFERENT if changes and args.on("detailed-exitcode") else 0


def read_wanted(paths: Iterable[str], api: Api, *, prune: bool) -> Wanted:
    """Return the rows of files and directories, and print warnings about them. Raises :class:`UsageError`."""
    files = list(files_of(paths, SUFFIXES))
    wanted = joined(_read_files(files, StoredRows(api).has))
    for file in wanted.empty_files:
        note(f"Warning: {named(file)} is empty and is skipped")
    if prune and wanted.empty_files:
        note("Warning: -prune deletes nothing while a file is empty. Delete the file, or put a comment in it")
    return wanted


def _read_files(files: list[str], is_stored: IsStored) -> Iterator[tuple[str, Wanted]]:
    """Yield the rows of each document. Empty files are an error only if there are no others."""
    empty = 0
    for file in files:
        try:
            yield from ((file, rows_of(document, file, is_stored)) for document in read_documents(file))
        except EmptyFile:
            empty += 1
            if empty == len(files):
                raise
            yield file, Wanted(empty_files=[file])


def write(api: Api, changes: list[Change]) -> None:
    """Make the changes: all or none, or in parts that are each all or none where they are too many for one write."""
    parts = parts_of(changes)
    if len(parts) > 1:
        note(
            f"{len(changes)} changes are written in {len(parts)} parts, each all or none. If this is broken off, run"
        )
        note("the command again: it goes on from there.")
    written = 0
    for number, part in enumerate(parts, 1):
        try:
            api.put("/v1/batch", body(part))
        except CliError as error:
            if written:
                note(f"{written} of {len(changes)} changes are written.")
            raise _advised(error) if isinstance(error, Refused) else error from None
        written += len(part)
        if len(parts) > 1:
            note(f"Part {number} of {len(parts)}: {written} of {len(changes)} changes")


def show(changes: list[Change]) -> None:
    """Print the changes, and what is different in each."""
    if not changes:
        say("Nothing to do: the cluster is as the files say.")
        return
    for change in changes:
        first, *others = lines_of(change)
        say(Styled(first, _COLOURS[change.sign]))
        for line in others:
            say(line)
    say(f"{summary(changes)}.")


def _json(change: Change) -> dict[str, Any]:
    def fields(row: Row | None) -> dict[str, Any] | None:
        return None if row is None else row.shown()

    action = {"+": "add", "~": "change", "-": "delete"}[change.sign]
    row = change.row
    return {
        "Action": action, "Kind": row.kind, "Name": row.name,
        "Before": fields(change.before), "After": fields(change.after),
    }  # fmt: skip


def _require_together(changes: list[Change], held: list[Row]) -> None:
    """Refuse entries that contradict others, also in a dry run, which no server sees."""
    from raftstate.chain import problem_together, stored_kinds
    from raftstate.chain.plan_limits import size_problem

    after: dict[tuple[str, str], Mapping[str, Any] | None] = {
        (one.row.kind, one.row.name): None if one.after is None else one.after.fields
        for one in changes
        if one.row.kind in stored_kinds()
    }
    if after:
        before = {(row.kind, row.name): row.fields for row in held if row.kind in stored_kinds()}
        if problem := size_problem(after, before, "dc1") or problem_together(after, before, "dc1"):
            raise CliError(problem)


def _advised(error: Refused) -> CliError:
    text = str(error)
    if error.status == 409:
        text += ". Run the command again: it makes a new plan"
    elif error.status == 413:
        text += ". Apply the files one after another, or raise limits.command_bytes_max"
    return Refused(text, error.status)


@commands.add(
    "export",
    Flag("o", "the file to write (default: print it)", "FILE"),
    Flag("format", "hcl, yaml or json (default: by the name of the written file, else hcl)", "FORMAT"),
    *QUERY_FLAGS,
    words="[KIND…]",
    example="-o mesh.yaml intentions config",
)
def export(args: Args) -> None:
    """Write intentions, configuration entries, policies, roles and keys as a file that lictor apply takes.

    Kinds: intentions, config, policies, roles, kv. Without one, all are written.
    """
    if unknown := [word for word in args.words if word not in EXPORTED]:
        raise UsageError(f"lictor export: unknown kind {unknown[0]!r}; known: {', '.join(EXPORTED)}")
    target = args.text("o", "-")
    kind = args.text("format") or SUFFIXES.get(Path(output_name() if target == "-" else target).suffix, HCL)
    if kind not in SUFFIXES.values():
        raise UsageError(f"lictor export: -format must be hcl, yaml or json, not {kind!r}")
    rows = export_rows(Api.of(args), args.words)
    text = write_document(document_of(rows), kind)
    if target == "-":
        say(text, end="")
        return
    try:
        Path(target).write_text(text, encoding="utf-8")
    except OSError as error:
        raise CliError(f"can't write {target}: {error.strerror}") from None
    note(f"{len(rows)} rows written to {target}")
