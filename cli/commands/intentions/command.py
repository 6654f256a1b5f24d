"""``lictor intentions``: which services may call which.

A source or destination is a service, an instance's id, ``*``, or ``service:instance`` where an id alone is ambiguous.
A source in a peer is ``peer:PEER/SERVICE`` or ``peer:PEER/*``.
A Kubernetes service account is ``NAMESPACE/ACCOUNT``.
"""

import shlex
from collections.abc import Iterable
from functools import partial
from typing import Any

lazy import msgspec

from cli.api.changes import JSON_FLAG, AlreadyAbsent, reporting, reporting_changes, stored
from cli.api.client import API_FLAGS, READ_FLAGS, Api
from cli.api.enforcement import CONFIRM_FLAG, confirm
from cli.api.entry_warnings import print_warnings
from cli.api.starred_denials import refuse_in_intention
from cli.api.undo_hint import undoable
from cli.commands.intentions import confirmation, learn, simulate
from cli.commands.intentions.conditions import condition_lines
from cli.errors import EXIT_USAGE, CliError, Rejected, UsageError, UserFacingError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.input.files import lower_keys, read_object
from cli.terminal.output import Styled, called_as_consul, echo, note, one_line, print_table
from cli.terminal.rows import print_if_json
from node.api.desired_state.narrowing import NOTHING, Scope, of_intention, of_services, union
from raftstate.model import reason_codes as reasons
from raftstate.model.values.pod_identity import account_of, display_name, mesh_name, with_display_names
from raftstate.model.values.uuids import UUID
from raftstate.model.values.wording import describe_ports
lazy from node.api.client.results import IntentionCheck, IntentionRow
lazy from raftstate.model.rows.verb_flag import verbs_to_permissions

_SOURCE_DESTINATION_FLAGS = (
    Flag(
        "from",
        "source: a service, an instance's id, service:instance, NAMESPACE/ACCOUNT, peer:PEER/SERVICE or *",
        "SOURCE",
        aliases=("source",),
    ),
    Flag(
        "to",
        "destination: a service, an instance's id, service:instance, NAMESPACE/ACCOUNT or *",
        "DESTINATION",
        aliases=("destination",),
    ),
)
_DEFINITION_FLAGS = (
    *_SOURCE_DESTINATION_FLAGS,
    Flag("verb", "allow only HTTP: http for any method, or a list such as GET,POST", "VERBS"),
    Flag("port", "allow or deny only these named ports; may be repeated", "NAME", many=True),
    Flag("all-ports", "with -replace: remove the intention's named ports, which are otherwise kept", switch=True),
    Flag("allow", "allow (the default)", switch=True),
    Flag("deny", "deny", switch=True),
    Flag("description", "description", "TEXT"),
    Flag("meta", "metadata; may be repeated", "KEY=VALUE", many=True),
)
"""Flags that describe an intention."""
_PAIR = "[SOURCE DESTINATION]"
_VERDICTS = {
    "allowed": Styled("Allowed", "green"),
    "denied": Styled("Denied", "red"),
    "all-http": Styled("Allowed for all HTTP requests", "green"),
    "some-requests": Styled("Allowed for some HTTP requests", "yellow"),
    "some-instances": Styled("Allowed for some instances", "yellow"),
    "except-instances": Styled("Allowed except for some instances", "yellow"),
}

commands = Commands()


def _source_and_destination(args: Args, command: str) -> tuple[str, str]:
    """Return (source, destination) from ``-from``/``-to`` or from two positional arguments."""
    from_flags = args.text("from").strip(), args.text("to").strip()
    if args.positional and any(from_flags):
        raise UsageError(f"lictor intentions {command}: give either -from and -to, or SOURCE DESTINATION, not both")
    if any(from_flags):
        if not all(from_flags):
            raise UsageError(f"lictor intentions {command}: missing {'-to' if from_flags[0] else '-from'}")
        return from_flags
    if len(args.positional) != 2:
        raise UsageError(f"lictor intentions {command}: expects -from SOURCE -to DESTINATION, or SOURCE DESTINATION")
    return args.positional[0].strip(), args.positional[1].strip()


def body_from_flags(args: Args) -> dict[str, Any]:
    """Return the request body: the action that the flags specify, or the permissions for ``-verb``."""
    if args.boolean("allow") and args.boolean("deny"):
        raise UsageError("lictor intentions create: -allow and -deny are mutually exclusive")
    body: dict[str, Any] = {"Action": "deny" if args.boolean("deny") else "allow"}
    if args.given("verb"):
        if args.boolean("deny"):
            raise UsageError(
                "lictor intentions create: -verb lists the allowed methods, so it cannot be used with -deny"
            )
        try:
            permissions = verbs_to_permissions(args.text("verb"))
        except ValueError as error:
            raise UsageError(f"lictor intentions create: -verb: {error}") from None
        if permissions:
            body = {"Permissions": msgspec.to_builtins(permissions)}
    if args.boolean("all-ports") and args.given("port"):
        raise UsageError("lictor intentions create: -port and -all-ports are mutually exclusive")
    if args.given("port") or args.boolean("all-ports"):
        body["Ports"] = [name.strip() for text in args.texts("port") for name in text.split(",")]
    if args.given("description"):
        body["Description"] = args.text("description")
    if args.texts("meta"):
        body["Meta"] = args.pairs("meta")
    return body


def _intentions_to_create(args: Args) -> list[tuple[str, str, dict[str, Any]]]:
    """Return (source, destination, body) for each intention to create, from flags or files."""
    if not args.boolean("file"):
        return [(*_source_and_destination(args, "create"), body_from_flags(args))]
    args.reject(_DEFINITION_FLAGS, "set this in the file, or omit -file")
    intentions = []
    for path in args.positional:
        row = lower_keys(read_object(path, "an intention"), path)
        source, destination = (str(row.pop(side, "")).strip() for side in ("sourcename", "destinationname"))
        if not source or not destination:
            raise UsageError(f"{path}: an intention needs SourceName and DestinationName")
        if peer := row.pop("sourcepeer", ""):
            source = f"peer:{peer}/{source}"
        intentions.append((source, destination, row))
    return intentions


@commands.add(
    "intentions create",
    *_DEFINITION_FLAGS,
    Flag("file", "treat the arguments as files, each with one intention in JSON or HCL", switch=True),
    Flag("replace", "overwrite an existing intention for the same source and destination", switch=True),
    CONFIRM_FLAG,
    JSON_FLAG,
    *API_FLAGS,
    arguments=f"{_PAIR} | FILE…",
    example="-verb GET,POST web api",
)
def create(args: Args) -> None:
    """Allow or deny calls from a source to a destination."""
    rows = _intentions_to_create(args)
    api = Api.of(args)
    replace = args.boolean("replace")
    for source, destination, body in rows if args.boolean("file") else ():
        refuse_in_intention(f"{source} => {destination}", body, partial(_find, api, source, destination))

    def state() -> list[object]:
        return [_stored(api, source, destination) for source, destination, _ in rows]

    with reporting_changes(args, state) if replace else reporting(args):
        scopes = [_create(api, source, destination, body, replace=replace) for source, destination, body in rows]
    confirm(args, api, union(scopes))


def _stored(api: Api, source: str, destination: str) -> object:
    return stored(api, lambda api: api.intentions.exact(source, destination))


def _create(api: Api, source: str, destination: str, body: dict[str, Any], *, replace: bool) -> Scope:
    """Write an intention, and return what the proxies must apply."""
    action = body.get("Action") or body.get("action") or "allow"
    if replace:
        _replace(api, source, destination, body)
    else:
        try:
            api.intentions.create({**body, "SourceName": source, "DestinationName": destination})
        except Rejected as error:
            if error.reason == reasons.CONFLICT:
                scope = f" -datacenter {api.datacenter}" if api.datacenter else ""
                raise CliError(
                    f"an intention {source} => {destination} already exists; -replace overwrites it, and lictor "
                    f"intentions delete{scope} removes it"
                ) from None
            raise
    ports = body.get("Ports", body.get("ports"))
    row = None
    try:
        row = _find(api, source, destination)
    finally:  # it is written, even if it cannot be read
        kept = row.get("Ports") if row is not None and ports is None else None
        echo(f"Created: {source} => {destination} ({action}{_on_ports(ports or kept)})")
    if kept:
        note("Note: the intention keeps its ports; -port changes them, and -all-ports removes them.")
    if row is not None:
        _note_unknown_services(api, row, source, destination)
        if row.get("Ports"):
            print_warnings(api, [{"Intention": row}])
        port = row["Ports"][0] if row.get("Ports") else None
        if result := api.intentions.check(source, destination, port).find(absent=(400, 403, 409, 500)):  # a hint
            _warn_of_overrides(result)
    return of_intention(source, destination, None, None) if row is None else of_intention(*_sides(row), None, row)


def _sides(row: IntentionRow) -> tuple[str, str]:
    """Return an intention's source and destination, as they are stored."""
    source, destination = (":".join(filter(None, _side(row, side)[1::-1])) for side in ("Source", "Destination"))
    return source, destination


def _verdict(result: IntentionCheck) -> Styled:
    """Return the result of a check. It is one word if it holds for every call, and for Consul's scripts."""
    plain = _VERDICTS["allowed" if result["Allowed"] else "denied"]
    if called_as_consul():
        return plain
    return _VERDICTS.get(result.get("Verdict", ""), plain)  # Consul sends no verdict


def _warn_of_revocations(api: Api, result: IntentionCheck, source: str, destination: str) -> None:
    """A revocation denies calls whatever the intentions say."""
    if "Revoked" in result:
        ends = ((source, result["Revoked"].get("Source")), (destination, result["Revoked"].get("Destination")))
        names = [name if extent == "all" else f"an instance of {name}" for name, extent in ends if extent]
    else:
        names = _listed_revocations(api, (source, destination), result.get("Unnamed", {}))
    for name in names:
        note(f"Warning: the identity of {name} is revoked, which denies its calls. See: lictor identity list")


def _listed_revocations(api: Api, references: Iterable[str], unnamed: Iterable[str]) -> list[str]:
    """Return the revoked names, if the check could not tell. The token may not be allowed to list them."""
    names = {name for reference in references for name in reference.split(":")}
    names -= {reference.partition(":")[2] for reference in unnamed}
    response = api.ca.revocations().send(accepted=(400, 403, 404, 500, 501))
    if response.status in (403, 500):
        note(f"Warning: cannot tell whether an identity is revoked: {one_line(response.text)}")
    listed = (row.get("ServiceID") or row["Value"] for row in (response.json() if response.status == 200 else ()))
    return [name for name in listed if name in names]


def _warn_of_overrides(result: IntentionCheck) -> None:
    """Name the intentions that contradict the result of a check for some instances."""
    for item in result.get("Overrides") or ():
        pair = item["Source"], item["Destination"]
        effect = "allows" if item["Allowed"] else "denies"
        calls = "some HTTP requests" if item["ByRequest"] else "the calls"
        note(
            f"Warning: the intention {' => '.join(pair)} takes precedence for its instances, and {effect} {calls}. "
            f"To remove it: lictor intentions delete {shlex.join(pair)}"
        )


def _replace(api: Api, source: str, destination: str, body: dict[str, Any]) -> None:
    try:
        api.intentions.put_exact(source, destination, body)
    except Rejected:
        if not _lacks_exact(api, source, destination):  # with ACLs, such a Consul denies the write instead
            raise
        row = _find(api, source, destination)
        body = {**body, "SourceName": source, "DestinationName": destination}
        if row:
            api.intentions.update(row["ID"], body)
        else:
            api.intentions.create(body)


def _lacks_exact(api: Api, source: str, destination: str) -> bool:
    try:
        api.intentions.exact(source, destination).find()
    except Rejected as error:
        return error.reason == reasons.UNSUPPORTED
    return False


def _find(api: Api, source: str, destination: str) -> IntentionRow | None:
    """Return the intention with exactly this source and destination."""
    try:
        return api.intentions.exact(source, destination).find()
    except Rejected as error:
        if error.reason != reasons.UNSUPPORTED:
            raise
        by_pair = {(row["SourceName"], row["DestinationName"]): row for row in api.intentions.all().rows()}
        return by_pair.get((source, destination))


def _note_unknown_services(api: Api, row: IntentionRow, source: str, destination: str) -> None:
    """Print a note for each name that is not a registered service, since it may be a misspelt instance id."""
    services = api.catalog.services().fetch()
    for argument, side in {source: "Source", destination: "Destination"}.items():
        name, service, peer = _side(row, side)
        name = name or argument
        if peer:
            if not _is_exported(api, row.get("DestinationService") or row["DestinationName"], peer):
                note(f"Note: {destination} is not exported to {peer}, so its calls are denied until it is.")
            continue
        if argument == "*" or service or name in services:
            continue
        if identities := _identities_behind(api, name):
            note(
                f"Warning: {argument} is a Kubernetes Service, but intentions name service accounts. Its pods run "
                f"as: {', '.join(map(display_name, identities))}"
            )
        elif account_of(name):
            note(f"Note: no pod runs with the service account {argument} yet.")
        elif not api.health.proxies(name).fetch():  # and not behind a gateway either
            note(
                f"Note: {argument!r} is not registered in this datacenter; the intention treats it as a service name."
            )


def _identities_behind(api: Api, name: str) -> list[str]:
    """Return the identities of a Service's pods, given its mesh name or the identity that its name was taken for."""
    if "_" not in name:
        return []
    account = account_of(name)
    wanted = mesh_name(*account) if account else name
    rows = api.kubernetes.services().find(absent=(400, 403, 404, 501)) or []  # it is only a hint
    return [identity for row in rows if row["Name"] == wanted for identity in row["Identities"]]


def _is_exported(api: Api, service: str, peer: str) -> bool:
    """Whether a service is exported to a peer; True if that cannot be determined."""
    try:
        rows = api.peerings.exported_services().rows()
    except UserFacingError:
        return True
    return any(service.lower() in ("*", row["Service"].lower()) and peer in row["Consumers"]["Peers"] for row in rows)


def _selects_by_id(args: Args) -> bool:
    return len(args.positional) == 1 and not args.given("from")


def _lookup(api: Api, args: Args, command: str) -> tuple[IntentionRow, str]:
    """Return the intention that an id or a pair of names selects, and its name for messages."""
    if _selects_by_id(args):
        if not UUID.fullmatch(args.positional[0]):
            raise UsageError(
                f"lictor intentions {command}: {args.positional[0]!r} is not an intention's id; give two names"
            )
        row = api.intentions.by_id(args.positional[0]).find()
        label = args.positional[0]
    else:
        source, destination = _source_and_destination(args, command)
        row = _find(api, source, destination)
        label = f"{source} => {destination}"
    if row is None:
        raise AlreadyAbsent(f"there is no intention {label}. See: lictor intentions list")
    return row, label


@commands.add(
    "intentions delete",
    *_SOURCE_DESTINATION_FLAGS,
    CONFIRM_FLAG,
    JSON_FLAG,
    *API_FLAGS,
    arguments=f"{_PAIR} | ID",
    example="web api",
)
def delete(args: Args) -> None:
    """Delete an intention."""
    api = Api.of(args)
    # With -json, a repetition finds nothing to delete, and still waits.
    scope = NOTHING if _selects_by_id(args) else of_services(_source_and_destination(args, "delete")[1])
    with reporting(args):
        try:
            row, label = _lookup(api, args, "delete")
        except AlreadyAbsent as absence:
            if args.boolean("json"):
                _require_not_hidden(api, args, absence)
            raise
        with undoable(args, api) as writer:
            if row.get("ID"):
                writer.intentions.delete(row["ID"])
            else:  # in Consul, the intentions of a configuration entry have no ID
                writer.intentions.delete_exact(*_source_and_destination(args, "delete"))
        echo(f"Intention deleted: {label}")
        scope = of_intention(*_sides(row), row, None)
    confirm(args, api, scope)


def _require_not_hidden(api: Api, args: Args, absence: AlreadyAbsent) -> None:
    """The API reports an intention that the token may not read as missing. Raises UserFacingError."""
    if not _selects_by_id(args):
        api.intentions.delete_exact(*_source_and_destination(args, "delete"))  # denied without the permission
    elif api.intentions.all().send().is_filtered:
        raise CliError(f"{absence}. ACLs may hide it: name its source and destination instead")


def _on_ports(ports: Any) -> str:
    return f" on {describe_ports(ports)}" if ports else ""


def format_action(row: IntentionRow) -> str:
    """Return an intention's action in a word or two."""
    permissions = row.get("Permissions") or ()
    if not permissions:
        return str(row.get("Action") or "deny") + _on_ports(row.get("Ports"))
    first = permissions[0]
    methods = (first.get("HTTP") or {}).get("Methods") or ()
    extra = f" +{len(permissions) - 1}" if len(permissions) > 1 else ""
    return f"{first['Action']} http{' ' + ','.join(methods) if methods else ''}{extra}" + _on_ports(row.get("Ports"))


def _action_heading(row: IntentionRow) -> str:
    if row.get("Permissions"):
        return "by permissions" + _on_ports(row.get("Ports"))
    return format_action(row)


def _print_conditions(row: IntentionRow) -> None:
    for line in condition_lines(row):
        echo(f"  {one_line(line)}")


def _side(row: IntentionRow, side: str) -> tuple[str, str, str]:
    """Return the name, the service of an instance, and the peer of the ``Source`` or the ``Destination``."""
    if side == "Source":
        return row.get("SourceName", ""), row.get("SourceService", ""), row.get("SourcePeer", "")
    return row.get("DestinationName", ""), row.get("DestinationService", ""), ""


def format_side(row: IntentionRow, side: str) -> str:
    """Format an intention's source or destination as ``name``, ``service:instance`` or ``peer:PEER/name``."""
    name, service, peer = _side(row, side)
    if peer:
        return f"peer:{peer}/{name}"
    return f"{display_name(service)}:{name}" if service else display_name(name)


@commands.add("intentions list", *READ_FLAGS, example="-json")
def list_intentions(args: Args) -> int:
    """List intentions."""
    rows = Api.of(args).intentions.all().rows()
    if print_if_json(args, rows):
        return 0
    if not rows:
        if called_as_consul():
            note("There are no intentions.")
            return EXIT_USAGE
        echo("There are no intentions.")
        return 0
    rows.sort(key=lambda row: -row.get("Precedence", 0))
    table_rows = [
        (
            format_side(r, "Source"),
            format_action(r),
            format_side(r, "Destination"),
            r.get("Precedence", "-"),
            r.get("ID", ""),
        )
        for r in rows
    ]
    if called_as_consul():  # scripts select Consul's columns by position
        print_table(
            ("ID", "Source", "Action", "Destination", "Precedence"), [(row[-1], *row[:-1]) for row in table_rows]
        )
    else:
        print_table(("Source", "Action", "Destination", "Precedence", "ID"), table_rows)
    return 0


@commands.add("intentions get", *_SOURCE_DESTINATION_FLAGS, *READ_FLAGS, arguments=f"{_PAIR} | ID", example="web api")
def get(args: Args) -> None:
    """Show an intention."""
    row, _ = _lookup(Api.of(args), args, "get")
    if print_if_json(args, row):
        return
    echo(f"Source:       {format_side(row, 'Source')}")
    echo(f"Destination:  {format_side(row, 'Destination')}")
    echo(f"Action:       {_action_heading(row)}")
    _print_conditions(row)
    for key in ("Description", "ID", "Precedence", "CreatedAt", "UpdatedAt"):
        if row.get(key):
            echo(f"{key + ':':<13} {row[key]}")
    for key, value in (row.get("Meta") or {}).items():
        echo(f"Meta[{key}]:   {value}")


@commands.add(
    "intentions check",
    *_SOURCE_DESTINATION_FLAGS,
    Flag("port", "the destination's named port (default: its default port)", "NAME"),
    *READ_FLAGS,
    arguments=_PAIR,
    example="web api",
)
def check(args: Args) -> int:
    """Check whether a connection would be allowed (exit code 1 if not).

    As in Consul, the exit code is about a whole connection, so it is also 1 if only HTTP requests are allowed.
    """
    source, destination = _source_and_destination(args, "check")
    port = args.text("port") if args.given("port") else None
    api = Api.of(args)
    result = api.intentions.check(source, destination, port, revocations=True).fetch()
    if print_if_json(args, result):
        return 0 if result["Allowed"] else 1
    echo(_verdict(result))
    if result.get("Reason"):
        # The reason is that of a connection, which is denied even if its requests would be allowed.
        note(with_display_names(result["Reason"].replace(": denied: its permissions", ": its permissions")))
    _warn_of_overrides(result)
    for problem in result.get("Unnamed", {}).values():
        note(f"Warning: {one_line(problem)}")
    if "Revoked" in result or result.get("Verdict", "denied") != "denied":
        _warn_of_revocations(api, result, source, destination)
    return 0 if result["Allowed"] else 1


@commands.add(
    "intentions match",
    Flag("source", "SERVICE is the source", switch=True),
    Flag("destination", "SERVICE is the destination (the default)", switch=True),
    *READ_FLAGS,
    arguments="SERVICE",
    example="-destination api",
)
def match(args: Args) -> None:
    """List the intentions that apply to a service."""
    if args.boolean("source") and args.boolean("destination"):
        raise UsageError("lictor intentions match: give -source or -destination, not both")
    by = "source" if args.boolean("source") else "destination"
    name = args.positional[0]
    result = Api.of(args).intentions.matching(by, name).fetch()
    if print_if_json(args, result):
        return
    if not result.get(name):
        note(f"No intention has {name!r} or * as its {by}. To list all intentions: lictor intentions list")
    for row in result.get(name) or ():
        echo(f"{format_side(row, 'Source')} => {format_side(row, 'Destination')} ({_action_heading(row)})")
        _print_conditions(row)


commands |= confirmation.commands
commands |= learn.commands
commands |= simulate.commands
