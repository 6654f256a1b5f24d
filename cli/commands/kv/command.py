"""``lictor kv``: the key-value store."""

import base64
from contextlib import AbstractContextManager, nullcontext

from cli.api.changes import JSON_FLAG, reporting_changes, stored
from cli.api.check_and_set import cas_flags, cas_params, require_cas_success
from cli.api.client import API_FLAGS, QUERY_FLAGS, READ_FLAGS, Api
from cli.api.undo_hint import undoable
from cli.commands.kv.leading_slash import deletes_verbatim, reads_verbatim
from cli.commands.kv.values import decode_base64
from cli.errors import CliError, UsageError
from cli.terminal.flags import Args, Commands, Flag, whole_number
from cli.terminal.input.files import read_bytes
from cli.terminal.output import called_as_consul, echo, note, one_line, print_json, print_value
from cli.terminal.rows import ALWAYS_JSON, print_if_json
from raftstate.model.values.input_warnings import warn
lazy from cli.commands.kv.transfer import export_keys, import_keys
lazy from node.api.client.results import KVEntry

_CAS = cas_flags("key")
_BASE64 = Flag("base64", "the value is base64", switch=True)

commands = Commands()


def _format_value(row: KVEntry, args: Args) -> bytes:
    """Return a key's value, in base64 if the flags ask for it."""
    value = row["Value"] or ""
    return value.encode() if args.boolean("base64") else base64.b64decode(value)


@commands.add(
    "kv get",
    Flag("recurse", "all keys with this prefix", switch=True),
    Flag("keys", "only the names of the keys with this prefix", switch=True),
    Flag("separator", "with -keys, cut each key name after this separator", "CHAR"),
    Flag("detailed", "print indexes and flags too", switch=True),
    Flag("base64", "print values in base64", switch=True),
    *READ_FLAGS,
    arguments="[KEY]",
    example="config/web/timeout",
)
def get(args: Args) -> None:
    """Print a key's value.

    A leading slash is dropped, unless the key is stored only with it.
    """
    key = args.positional[0] if args.positional else ""
    api = Api.of(args)
    if not key and not (args.boolean("recurse") or args.boolean("keys")):
        raise UsageError("lictor kv get: expects KEY (or -recurse, -keys). See: lictor kv get -help")
    if args.boolean("keys"):
        _print_names(api, key, args)
        return
    verbatim = reads_verbatim(api, key, is_prefix=args.boolean("recurse"))
    response = api.kv.entries(key, recurse=args.boolean("recurse"), verbatim=verbatim).send(accepted=(404,))
    api.report_filtered(response, is_empty=response.status == 404)
    if response.status == 404:
        if args.boolean("recurse") and called_as_consul():
            return
        raise CliError(f"no key begins with {key!r}" if args.boolean("recurse") else f"No key exists at: {key}")
    rows = response.json()
    if args.boolean("json"):
        print_json(rows)
    elif args.boolean("detailed"):
        for position, row in enumerate(rows):
            if position:
                echo("")
            for field in ("CreateIndex", "Flags", "Key", "LockIndex", "ModifyIndex", "Session"):
                echo(f"{field:<16} {one_line(row.get(field, '-'))}")
            print_value(_format_value(row, args), f"{'Value':<16} ")
    elif args.boolean("recurse"):
        for row in rows:
            print_value(_format_value(row, args), f"{one_line(row['Key'])}:")
    else:
        print_value(_format_value(rows[0], args))


def _print_names(api: Api, prefix: str, args: Args) -> None:
    verbatim = reads_verbatim(api, prefix, is_prefix=True)
    names = api.kv.keys(prefix, _separator(args), verbatim=verbatim).rows(allow_404=True)
    if print_if_json(args, names):
        return
    if not names:
        note(f"No key begins with {prefix!r}." if prefix else "There are no keys.")
    for name in names:
        echo(one_line(name))


def _separator(args: Args) -> str | None:
    """Return the separator for listing keys: none by default, or ``/`` when run as ``consul``."""
    if args.given("separator"):
        return args.text("separator")
    return "/" if called_as_consul() and not args.boolean("recurse") else None


@commands.add(
    "kv put",
    *_CAS,
    Flag("flags", "an integer stored with the value", "NUMBER", parse=whole_number),
    _BASE64,
    Flag("session", "the session for -acquire and -release", "ID", required_by=("acquire", "release")),
    Flag("acquire", "acquire the key's lock for the session", switch=True, required_by=("session",)),
    Flag("release", "release the key's lock", switch=True, required_by=("session",)),
    JSON_FLAG,
    *API_FLAGS,
    arguments="KEY [DATA]",
    data_after=1,
    example="config/web/java-options -Xmx512m",
)
def put(args: Args) -> None:
    """Set a key to DATA, to a file's content (@FILE) or to stdin (-).

    A single argument after KEY is the value, even if it begins with a dash.
    """
    key = args.positional[0]
    text = args.positional[1] if len(args.positional) > 1 else ""
    if text == "-":
        value = read_bytes(text)
    elif text.startswith("@"):
        value = read_bytes(text[1:])
    else:
        value = text.encode(errors="surrogateescape")
    if args.boolean("base64"):
        value = decode_base64(value, key)
    params = cas_params(args)
    if args.given("flags"):
        params["flags"] = str(args.number("flags"))
    for verb in ("acquire", "release"):
        if args.boolean(verb):
            if not args.text("session"):
                raise UsageError(f"lictor kv put: -{verb} needs -session ID. See: lictor session create")
            params[verb] = args.text("session")
    if args.text("session") and not params.keys() & {"acquire", "release"}:
        warn("lictor kv put: -session has no effect without -acquire or -release: the key is written without a lock")
    api = Api.of(args)
    with _reporting(args, api, key):
        succeeded = api.kv.put(key, value, params)
        if not succeeded and params.keys() & {"acquire", "release"}:
            raise CliError(
                f"{key} was not written: another session holds its lock, or its lock-delay has not expired"
            )
        require_cas_success(args, succeeded, key, "written")
        verb = next(filter(args.boolean, _SUCCESS_MESSAGES), "")
        echo(f"Success! {_SUCCESS_MESSAGES[verb]}: {key}")


_SUCCESS_MESSAGES = {"acquire": "Lock acquired on", "release": "Lock released on", "": "Data written to"}


def _reporting(args: Args, api: Api, key: str, *, verbatim: bool = False) -> AbstractContextManager[None]:
    """Report changes only with ``-json``: it takes two more requests, and scripts write keys in loops."""
    if not args.boolean("json"):
        return nullcontext()
    if args.boolean("recurse"):
        return reporting_changes(args, lambda: stored(api, lambda api: api.kv.keys(key, "/", verbatim=verbatim)))
    return reporting_changes(args, lambda: stored(api, lambda api: api.kv.entries(key, verbatim=verbatim)))


@commands.add(
    "kv delete",
    Flag("recurse", "delete all keys with this prefix, or all keys if there is no prefix", switch=True),
    *_CAS,
    JSON_FLAG,
    *API_FLAGS,
    arguments="[KEY]",
    example="-recurse config/web/",
)
def delete(args: Args) -> None:
    """Delete a key.

    A leading slash is dropped, unless the key is stored only with it. If both exist, -modify-index must choose.
    """
    if not args.positional and not args.boolean("recurse"):
        raise UsageError("lictor kv delete: expects KEY (or -recurse: all keys). See: lictor kv delete -help")
    key = args.positional[0] if args.positional else ""
    params = cas_params(args) | ({"recurse": ""} if args.boolean("recurse") else {})
    api = Api.of(args)
    verbatim = deletes_verbatim(api, key, is_prefix=args.boolean("recurse"), index=params.get("cas"))
    with _reporting(args, api, key, verbatim=verbatim):
        with undoable(args, api) as writer:
            require_cas_success(args, writer.kv.delete(key, params, verbatim=verbatim), key, "deleted")
        echo(f"Success! Deleted key{'s with prefix' if args.boolean('recurse') else ''}: {key}")


@commands.add("kv export", ALWAYS_JSON, *QUERY_FLAGS, arguments="[PREFIX]", example="config/ > config.json")
def export(args: Args) -> None:
    """Print the keys with this prefix, and their values, as JSON.

    More than 16 MiB need as much space in TMPDIR.
    """
    export_keys(args)


@commands.add(
    "kv import",
    Flag("prefix", "prefix to add to each key", "PREFIX"),
    *API_FLAGS,
    arguments="DATA | @FILE | -",
    example="@config.json",
)
def import_(args: Args) -> None:
    """Import keys from the output of lictor kv export or consul kv export.

    It checks all entries before it writes the first. More than 16 MiB need as much space in TMPDIR.
    """
    import_keys(args)
