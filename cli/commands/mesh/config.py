"""``lictor config``: configuration entries, such as the routes, splits and defaults of a service."""

import json
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from cli.api.changes import JSON_FLAG, reporting_changes, stored
from cli.api.check_and_set import cas_flags, cas_params, require_cas_success
from cli.api.client import API_FLAGS, READ_FLAGS, Api
from cli.api.enforcement import CONFIRM_FLAG, confirm
from cli.api.entry_warnings import warning_of
from cli.api.starred_denials import refuse_in_entry
from cli.api.undo_hint import undoable
from cli.commands.mesh.config_chain import format_chain
from cli.errors import CliError, UsageError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.input.files import read_object
from cli.terminal.output import echo, print_json, print_table
from node.api.client.subject import Read
from node.api.desired_state.narrowing import ACCESS_KINDS, of_change
lazy from raftstate.entries import stored_kinds

_KIND = Flag("kind", "service-defaults, service-resolver, service-splitter, service-router, …", "KIND")
_NAME = Flag("name", "entry name: the service, or global for proxy-defaults", "NAME")
_CAS = cas_flags("entry")
_IMPLIED_NAMES = {"proxy-defaults": "global", "mesh": "mesh"}

commands = Commands()


def _reporting(args: Args, api: Api, kind: str, name: str) -> AbstractContextManager[None]:
    def read_of(api: Api) -> Read[object]:
        return api.config.entry(kind, name) if name else api.config.entries(kind)

    return reporting_changes(args, lambda: stored(api, read_of))


@contextmanager
def _confirming(args: Args, api: Api, kind: str, name: str) -> Iterator[None]:
    """Wait for the proxies if the block narrows access. If it changes nothing, it may be a repetition."""
    kind = kind.lower()
    if kind not in ACCESS_KINDS or args.seconds(CONFIRM_FLAG.name, 1.0) == 0:
        yield
        return
    name = name or _IMPLIED_NAMES.get(kind, "")
    before = stored(api, lambda api: api.config.entry(kind, name))
    yield
    after = stored(api, lambda api: api.config.entry(kind, name))
    old, new = (json.loads(state) if isinstance(state, bytes) else None for state in (before, after))
    is_known = all(isinstance(state, bytes | None) for state in (before, after))
    confirm(args, api, of_change(kind, name, old if is_known else new, new))


def _required(args: Args, flag: str) -> str:
    value = args.text(flag)
    if not value:
        raise UsageError(f"lictor config: -{flag} is required, for example: -kind service-resolver -name web")
    return value


def _field(entry: dict[str, Any], field: str) -> str:
    """Return ``kind`` or ``name`` of an entry, ignoring the case of its keys."""
    text = next((str(value).strip() for key, value in entry.items() if key.lower() == field), "")
    if not text and field == "kind":
        raise UsageError("the entry has no Kind (service-defaults, service-resolver, …)")
    return text


@commands.add("config write", *_CAS, CONFIRM_FLAG, JSON_FLAG, *API_FLAGS, arguments="FILE", example="canary.hcl")
def write(args: Args) -> None:
    """Write the entry in FILE (HCL or JSON; - for stdin). An entry that conflicts with another is rejected."""
    entry = read_object(args.positional[0], "one entry: an object with Kind and Name")
    kind = _field(entry, "kind")
    name = _field(entry, "name")
    api = Api.of(args)
    refuse_in_entry(api, kind, entry)
    with (
        _confirming(args, api, kind, name),
        _reporting(args, api, kind, name),
        warning_of(api, {"ConfigEntry": entry}),
    ):
        succeeded = api.config.put(entry, cas_params(args))
        require_cas_success(args, succeeded, f"{kind}/{name}", "written")
        echo(f"Config entry written: {kind}/{name}")


@commands.add("config read", _KIND, _NAME, *READ_FLAGS, example="-kind service-router -name web")
def read(args: Args) -> None:
    """Print an entry."""
    kind = _required(args, "kind")
    name = _required(args, "name")
    entry = Api.of(args).config.entry(kind, name).find()
    if entry is None:
        raise CliError(
            f"there is no config entry {kind}/{name}. To list the entries: lictor config list -kind {kind}"
        )
    print_json(entry)


@commands.add(
    "config list", Flag("kind", f"only this kind: {_KIND.help}", "KIND"), *READ_FLAGS, example="-kind service-router"
)
def list_names(args: Args) -> None:
    """List the entries of one kind, or of all kinds except intentions."""
    api = Api.of(args)
    kind = args.text("kind")
    if kind:
        entries = api.config.entries(kind).rows()
    else:
        entries = [entry for kind in stored_kinds() for entry in api.config.entries(kind).rows()]
    if args.boolean("json"):
        print_json(entries)
    elif not kind:
        rows = [(entry["Kind"], entry["Name"]) for entry in entries]
        print_table(("Kind", "Name"), rows, empty="There are no configuration entries.")
    else:
        for entry in entries:
            echo(entry["Name"])


@commands.add(
    "config delete",
    _KIND,
    _NAME,
    Flag("filename", "file with the entry, instead of -kind and -name", "FILE"),
    *_CAS,
    CONFIRM_FLAG,
    JSON_FLAG,
    *API_FLAGS,
    example="-kind service-router -name web",
)
def delete(args: Args) -> None:
    """Delete an entry."""
    if args.given("filename"):
        if args.given("kind") or args.given("name"):
            raise UsageError("lictor config delete: give either -filename, or -kind and -name")
        entry = read_object(args.text("filename"), "one entry: an object with Kind and Name")
        kind = _field(entry, "kind")
        name = _field(entry, "name")
    else:
        kind = _required(args, "kind")
        name = _required(args, "name")
    api = Api.of(args)
    change = {"Verb": "delete", "ConfigEntry": {"Kind": kind, "Name": name}}
    with _confirming(args, api, kind, name), _reporting(args, api, kind, name), warning_of(api, change):
        with undoable(args, api) as writer:
            succeeded = writer.config.delete(kind, name, cas_params(args))
        require_cas_success(args, succeeded or not args.boolean("cas"), f"{kind}/{name}", "deleted")
        echo(f"Config entry deleted: {kind}/{name}")


@commands.add("config chain", *READ_FLAGS, arguments="SERVICE", example="web")
def chain(args: Args) -> None:
    """Show a service's discovery chain: the routes, splits and targets that result from all entries."""
    response = Api.of(args).config.chain(args.positional[0]).fetch()
    if args.boolean("json"):
        print_json(response)
    else:
        echo("\n".join(format_chain(response["Chain"])))
