"""``lictor import``: imports a Consul cluster's data, once or continuously."""

import datetime
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from cli.api.client import API_FLAGS, Api
from cli.api.connection import resolve_token
from cli.commands.apply.route_warnings import changed_meanings, warn_of_routing_differences
from cli.commands.from_consul.default_policy import loses_default_access, may_allow_by_default
from cli.commands.from_consul.scope import (
    datacenters_of,
    require_distinct,
    require_same_datacenter,
    scope_notes,
    without_fallback,
)
from cli.commands.from_consul.services_back import copy_services_back
from cli.commands.operator.federation import replication_source
from cli.errors import Rejected, UsageError, UserFacingError
from cli.terminal.flags import Args, Commands, Flag, duration
from cli.terminal.output import Styled, echo, note, one_line, print_json, print_table
from node.api.client.client import DEFAULT_WAIT_S
from node.api.client.tls_settings import TlsSettings
from node.api.desired_state.plan import Change
from node.migration.importing.archive import is_snapshot, read_snapshot
from node.migration.importing.external_checks import external_check_warnings
from node.migration.importing.hidden import HIDDEN_REASON
from node.migration.importing.importer import Importer, Problem, Report, require_lictor
from node.migration.importing.lost_permissions import Loss
from node.migration.importing.read import Source, read_unsupported
from node.migration.importing.rows import Skipped

DEFAULT_INTERVAL_S = 10.0
_ACTIONS = {"+": "new", "~": "changed", "-": "deleted"}

SOURCE_FLAGS = (
    Flag("from-token", "ACL token for that cluster; with acl:write, tokens are imported too", "TOKEN"),
    Flag("from-token-file", "file with that token", "FILE"),
    Flag("from-ca-file", "CA certificates for verifying that cluster's certificate", "FILE"),
    Flag("from-client-cert", "client certificate for that cluster, if it sets verify_incoming", "FILE"),
    Flag("from-client-key", "private key of that certificate", "FILE"),
    Flag("from-tls-server-name", "name to expect in that cluster's certificate (default: its host)", "NAME"),
)

commands = Commands()


@commands.add(
    "import",
    Flag(
        "from",
        "the Consul cluster (HOST:PORT, http(s)://HOST:PORT or unix:///PATH) or a snapshot file of it",
        "ADDRESS|FILE",
        required=True,
    ),
    *SOURCE_FLAGS,
    Flag("dry-run", "print the report without writing anything", switch=True),
    Flag("watch", "keep importing changes, including deletions, until stopped", switch=True),
    Flag("every", "with -watch: the polling interval (default 10s)", "TIME", duration),
    Flag(
        "prune",
        "delete keys, intentions, configuration entries and prepared queries that the old cluster does not have",
        switch=True,
    ),
    Flag("overwrite", "also import objects that were changed or deleted here since the first import", switch=True),
    Flag(
        "services-back",
        "instead of importing, register this cluster's services in the Consul cluster, for its other datacenters",
        switch=True,
    ),
    Flag("remove-services-back", "instead of importing, remove what -services-back registered", switch=True),
    Flag("json", "print the report as JSON", switch=True),
    *API_FLAGS,
    example="-from http://consul.example:8500 -from-token-file old.token --dry-run",
)
def run(args: Args) -> int:
    """Import from a Consul cluster: keys, intentions, configuration entries, policies, roles, tokens with their
    secrets, prepared queries and external nodes.

    It is safe to run repeatedly: unchanged objects are not rewritten. Services are not imported, because agents
    register their own. The report lists what Lictor does not support, and why. The exit code is 1 if something
    could not be read or was rejected.
    """
    old: Source
    new = without_fallback(Api.of(args))
    if args.boolean("services-back") or args.boolean("remove-services-back"):
        return _services_back(args, new)
    if is_snapshot(args.text("from")):
        if args.boolean("watch"):
            raise UsageError("lictor import: -watch needs a running cluster, but -from is a file")
        old = read_snapshot(args.text("from"))
    else:
        old = source_api(args, args.text("from"))
        require_distinct(old, new)
    compares_with_consul = args.boolean("dry-run") and new.runs_consul()
    if not args.boolean("dry-run"):
        require_lictor(new)
    elif compares_with_consul:
        note(f"Warning: the agent at {new.address} runs Consul, so this report does not compare with Lictor's data")
    for text in scope_notes(old, new, prune=args.boolean("prune")):
        note(f"Note: {one_line(text)}")
    if loses_default_access(old, new):
        note(
            "Warning: Consul's ACLs allow by default, but this cluster's deny. So every token, including the "
            "anonymous one, loses all permissions that none of its rules grant"
        )
    importer = Importer(
        old,
        new,
        prune=args.boolean("prune"),
        dry_run=args.boolean("dry-run"),
        keeps_changes=not (args.boolean("overwrite") or compares_with_consul),
        is_recorded=True,
        primary=replication_source(new) or "",
        datacenters=datacenters_of(old, new),
    )
    if args.boolean("watch"):
        if args.boolean("dry-run") or args.boolean("json"):
            raise UsageError("lictor import: -watch cannot be used with -dry-run or -json")
        assert isinstance(old, Api)
        return _watch(args, old, importer)
    skipped = read_unsupported(old)
    result = importer.run(shows_progress=True)
    warn_of_routing_differences(result.source.rows)
    for text in changed_meanings(result.source.rows, default_allow=may_allow_by_default(old)):
        note(f"Note: {one_line(text)}")
    for text in external_check_warnings(result.source.rows):
        note(f"Warning: {one_line(text)}")
    for item in result.unread if args.boolean("prune") else ():
        note(f"Warning: -prune cannot see all objects in this cluster: {one_line(item)}")
    skipped = _without_repeats([*skipped, *result.skipped])
    if args.boolean("json"):
        print_json(_json(result.changes, skipped, result.losses, applied=not args.boolean("dry-run")))
    else:
        _report(result, skipped, dry_run=args.boolean("dry-run"))
    return 1 if any(item.failed for item in skipped) else 0


def _without_repeats(skipped: Iterable[Skipped]) -> list[Skipped]:
    """Merge the items that have the same text. The last one decides whether it is a failure."""
    return list({str(item): item for item in skipped}.values())


def _services_back(args: Args, new: Api) -> int:
    """Copy services to the old cluster, or remove the copies. Importing is skipped, to keep newer data."""
    removes = args.boolean("remove-services-back")
    flag = "remove-services-back" if removes else "services-back"
    for other in ("dry-run", "prune", "overwrite", "json", *(("watch", "services-back") if removes else ())):
        if args.boolean(other):
            raise UsageError(f"lictor import: -{flag} cannot be used with -{other}")
    if is_snapshot(args.text("from")):
        raise UsageError(f"lictor import: -{flag} needs a running cluster, but -from is a file")
    old = source_api(args, args.text("from"))
    if not removes:
        require_distinct(old, new)
        require_lictor(new)
        require_same_datacenter(old, new)
    if args.boolean("watch"):
        interval_s = args.seconds("every", DEFAULT_INTERVAL_S)
        note(f"Registering services in {old.address} every {interval_s:g} s; stop with Ctrl-C")
        code = _repeat(lambda: copy_services_back(old, new), interval_s)
        note("The copies are no longer updated: remove them with -remove-services-back")
        return code
    changes, skipped = copy_services_back(old, None if removes else new)
    _print_pass(changes, skipped)
    if not changes and not skipped:
        echo(f"Nothing to do in Consul's datacenter {old.own_datacenter}.")
    return 1 if skipped else 0


def source_api(args: Args, address: str) -> Api:
    """Return the client for a Consul agent, configured by `SOURCE_FLAGS`."""
    token_flags = {name: args.value(f"from-{name}") for name in ("token", "token-file") if args.given(f"from-{name}")}
    # The environment's settings are for this cluster, and its token must not be sent to the other one.
    token = resolve_token(Args(token_flags, [], [])) if token_flags else ""
    tls = TlsSettings(
        ca_file=args.text("from-ca-file"),
        cert_file=args.text("from-client-cert"),
        key_file=args.text("from-client-key"),
        server_name=args.text("from-tls-server-name"),
        flag_prefix="-from-",
    )
    wait_s = args.seconds("wait", DEFAULT_WAIT_S)
    advice = "Check -from, and that the Consul agent is running"
    return Api(address, wait_s, token, tls, prints_json=True, unreachable_advice=advice)


def _watch(args: Args, old: Api, importer: Importer) -> int:
    """Import until the command is stopped."""
    interval_s = args.seconds("every", DEFAULT_INTERVAL_S)
    _print_pass((), read_unsupported(old))
    note(f"Importing every {interval_s:g} s; stop with Ctrl-C once your clients have migrated")
    return _repeat(importer.step, interval_s)


def _repeat(step: Callable[[], tuple[list[Change], Sequence[Problem]]], interval_s: float) -> int:
    """Run passes until the command is interrupted."""
    try:
        while True:
            try:
                _print_pass(*step())
            except UserFacingError as error:
                source = f"{error.address}: " if isinstance(error, Rejected) and error.address else ""
                note(f"{_now()} {source}{error}. Trying again in {interval_s:g} s")
            time.sleep(interval_s)
    except KeyboardInterrupt:
        return 0


def _now() -> str:
    return datetime.datetime.now().astimezone().strftime("%H:%M:%S")


def _print_pass(changes: Iterable[Change], problems: Iterable[Problem]) -> None:
    for change in changes:
        echo(f"{_now()} {change.sign} {change.row.kind} {change.row.name}")
    for item in problems:
        label = "skipped" if isinstance(item, Skipped) else "warning"
        echo(Styled(f"{_now()} {label}: {one_line(item)}", "yellow"))


def _report(report: Report, skipped: Sequence[Skipped], *, dry_run: bool) -> None:
    """Print the counts by kind, then the skipped objects and the lost permissions with their reasons."""
    changes = report.changes
    reads = Counter(row.kind for row in report.source.rows)
    by_sign = Counter((change.row.kind, change.sign) for change in changes)
    skips = Counter(item.kind for item in skipped)
    kinds = dict.fromkeys([*reads, *(change.row.kind for change in changes), *skips])
    headings = ("Kind", "Read", *(word.capitalize() for word in _ACTIONS.values()), "Skipped")
    print_table(
        headings, [(kind, reads[kind], *(by_sign[kind, sign] for sign in _ACTIONS), skips[kind]) for kind in kinds]
    )  # fmt: skip
    if dry_run and changes:
        echo()
        for change in changes:
            echo(f"{change.sign} {change.row.kind} {change.row.name}")
    if skipped:
        echo("\nSkipped:")
        for item in skipped:
            echo(Styled(f"  {item}", "red" if item.failed else "yellow"))
    if report.losses:
        echo("\nLost permissions:")
        for loss in report.losses:
            echo(Styled(f"  {loss}", "yellow"))
    if dry_run:
        echo("\nNothing was written.")
    elif any(item.failed for item in skipped):
        echo("\nThe import is incomplete: see the errors above.")
    elif any(item.reason == HIDDEN_REASON for item in skipped):
        echo(f"\n{'Imported' if changes else 'Nothing to do for'} the objects that could be read.")
    else:
        echo("\nImported." if changes else "\nNothing to do: everything is already imported.")


def _json(
    changes: Iterable[Change], skipped: Iterable[Skipped], losses: Iterable[Loss], *, applied: bool
) -> dict[str, Any]:
    return {
        "Changes": [
            {"Action": _ACTIONS[change.sign], "Kind": change.row.kind, "Name": change.row.name} for change in changes
        ],
        "LeftOut": [
            {"Kind": item.kind, "Name": _json_name(item), "Reason": item.reason, "Failed": item.failed}
            for item in skipped
        ],
        "LostPermissions": [
            {"Kind": loss.kind, "Name": loss.name, "Permissions": loss.permissions, "Reason": loss.reason}
            for loss in losses
        ],
        "Applied": applied,
    }  # fmt: skip


def _json_name(item: Skipped) -> str:
    return item.name or ("some" if item.reason == HIDDEN_REASON else "all")
