"""``lictor import``: imports a Consul cluster's data, once or continuously."""

from __future__ import annotations

import datetime
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from cli.client import API_FLAGS, DEFAULT_WAIT_S, Api
from cli.commands.apply_plan import Change, plan
from cli.commands.apply_rows import INTENTION, KEY, DesiredState, Row
from cli.commands.route_warnings import warn_of_routing_differences
from cli.connection import TlsSettings, resolve_token
from cli.errors import CliError, Rejected, UsageError
from cli.flags import Args, Commands, Flag, duration
from cli.from_consul.archive import is_snapshot, read_snapshot
from cli.from_consul.hidden import HIDDEN_REASON, is_hidden
from cli.from_consul.read import Source, read_content, read_unsupported
from cli.from_consul.rows import NODE, QUERY, TOKEN, Content, Skipped, with_check_results
from cli.from_consul.services_back import copy_services_back
from cli.from_consul.write import write_changes
from cli.output import Styled, echo, note, print_json, print_table
from raftstate.chain import stored_kinds

DEFAULT_INTERVAL_S = 10.0
PRUNED_KINDS = (KEY, INTENTION, QUERY, *stored_kinds())
"""Kinds that ``-prune`` deletes. Tokens and policies are not among them: this cluster may need its own."""
_ACTIONS = {"+": "new", "~": "changed", "-": "deleted"}

commands = Commands()


@commands.add(
    "import",
    Flag(
        "from",
        "the Consul cluster (HOST:PORT, http(s)://HOST:PORT or unix:///PATH) or a snapshot file of it",
        "ADDRESS|FILE",
        required=True,
    ),
    Flag("from-token", "ACL token for that cluster; with acl:write, tokens are imported too", "TOKEN"),
    Flag("from-token-file", "file with that token", "FILE"),
    Flag("from-ca-file", "CA certificates for verifying that cluster's certificate", "FILE"),
    Flag("from-client-cert", "client certificate for that cluster, if it sets verify_incoming", "FILE"),
    Flag("from-client-key", "private key of that certificate", "FILE"),
    Flag("from-tls-server-name", "name to expect in that cluster's certificate (default: its host)", "NAME"),
    Flag("dry-run", "print the report without writing anything", switch=True),
    Flag("watch", "keep importing changes, including deletions, until stopped", switch=True),
    Flag("every", "with -watch: the polling interval (default 10s)", "TIME", duration),
    Flag(
        "prune",
        "delete keys, intentions, configuration entries and prepared queries that the old cluster does not have",
        switch=True,
    ),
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
    new = Api.of(args)
    if args.boolean("services-back") or args.boolean("remove-services-back"):
        return _services_back(args, new)
    if is_snapshot(args.text("from")):
        if args.boolean("watch"):
            raise UsageError("lictor import: -watch needs a running cluster, but -from is a file")
        old = read_snapshot(args.text("from"))
    else:
        old = _source_api(args)
        _require_distinct(old, new)
    if args.boolean("watch"):
        if args.boolean("dry-run") or args.boolean("json"):
            raise UsageError("lictor import: -watch cannot be used with -dry-run or -json")
        assert isinstance(old, Api)
        return _watch(args, old, new)
    skipped = read_unsupported(old)
    source, destination = read_content(old), read_content(new)
    warn_of_routing_differences(source.rows)
    changes, absent = compare(source, destination, prune=args.boolean("prune"))
    changes, withheld = _without_harmful(changes, old, destination, {})
    rejected: list[Skipped] = []
    if not args.boolean("dry-run"):
        note(f"Writing {len(changes)} rows")
        rejected = write_changes(new, changes)
    written = _except(changes, rejected)
    skipped += [*source.skipped, *absent, *withheld, *rejected]
    if args.boolean("json"):
        print_json(_json(written, skipped, applied=not args.boolean("dry-run")))
    else:
        _report(source, written, skipped, dry_run=args.boolean("dry-run"))
    return 1 if any(item.failed for item in skipped) else 0


def _services_back(args: Args, new: Api) -> int:
    """Copy services to the old cluster, or remove the copies. Importing is skipped, to keep newer data."""
    removes = args.boolean("remove-services-back")
    flag = "remove-services-back" if removes else "services-back"
    for other in ("dry-run", "prune", "json", *(("watch", "services-back") if removes else ())):
        if args.boolean(other):
            raise UsageError(f"lictor import: -{flag} cannot be used with -{other}")
    if is_snapshot(args.text("from")):
        raise UsageError(f"lictor import: -{flag} needs a running cluster, but -from is a file")
    old = _source_api(args)
    if not removes:
        _require_distinct(old, new)
        _require_same_datacenter(old, new)
    if args.boolean("watch"):
        interval_s = args.seconds("every", DEFAULT_INTERVAL_S)
        note(f"Registering services in {old.address} every {interval_s:g} s; stop with Ctrl-C")
        code = _repeat(lambda: copy_services_back(old, new), interval_s)
        note("The copies are no longer updated: remove them with -remove-services-back")
        return code
    changes, skipped = copy_services_back(old, None if removes else new)
    _print_pass(changes, skipped)
    if not changes and not skipped:
        echo("Nothing to do.")
    return 1 if skipped else 0


def _source_api(args: Args) -> Api:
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
    wait_s, advice = args.seconds("wait", DEFAULT_WAIT_S), "Check -from, and that the Consul agent is running"
    return Api(args.text("from"), wait_s, token, tls, prints_json=True, unreachable_advice=advice)


def _require_distinct(old: Api, new: Api) -> None:
    """Reject importing a cluster into itself, which happens if the environment still points at the old one."""
    ids = [_agent_config(api).get("NodeID") for api in (old, new)]
    if old.endpoint == new.endpoint or (ids[0] and ids[0] == ids[1]):
        raise UsageError(
            f"lictor import: -from and the agent to write to are the same, {new.address}. Set the address of the "
            "Lictor agent with -http-addr"
        )


def _require_same_datacenter(old: Api, new: Api) -> None:
    """Reject publishing services in another datacenter, which would also remove the copies that are there."""
    theirs, ours = (api.datacenter or api.own_datacenter for api in (old, new))
    if theirs.lower() != ours.lower():
        raise UsageError(
            f"lictor import: -from is in datacenter {theirs}, but these are the services of {ours}. Use the address "
            f"of a Consul agent in {ours}"
        )


def _agent_config(api: Api) -> dict[str, Any]:
    """Return an agent's configuration; empty if the token may not read it."""
    try:
        response = replace(api, datacenter="").get("/v1/agent/self", accepted=(404,))
    except Rejected:
        return {}
    return response.json().get("Config") or {} if response.status == 200 else {}


def compare(source: Content, destination: Content, *, prune: bool) -> tuple[list[Change], list[Skipped]]:
    """Return the changes that make ``destination`` match ``source``, and the rows that cannot be imported."""
    secrets = {row.fields.get("SecretID"): row.name for row in destination.rows if row.kind == TOKEN}
    conflicts = [(row, _conflict(row, destination, secrets)) for row in source.rows]
    importable = [row for row, conflict in conflicts if row.kind in destination.kinds and not conflict]
    unlistable_counts = Counter(row.kind for row in source.rows if row.kind not in destination.kinds)
    reason = "cannot list these objects in this cluster: ACLs are disabled, or -token lacks permission"
    skipped_rows = [
        Skipped(kind, f"{count} of them", reason, failed=True) for kind, count in unlistable_counts.items()
    ]
    skipped_rows += [Skipped(row.kind, row.name, conflict) for row, conflict in conflicts if conflict]
    existing = {row.name: row for row in destination.rows if row.kind == NODE}
    importable = [
        with_check_results(row, existing[row.name]) if row.kind == NODE and row.name in existing else row
        for row in importable
    ]
    changes = plan(DesiredState(importable), destination.rows)
    if prune:
        # If a row could not be imported, keep this cluster's row of the same name.
        in_source = {(row.kind, row.name) for row in source.rows} | {
            (item.kind, item.name) for item in source.skipped
        }
        fully_read = source.kinds - {item.kind for item in source.skipped if item.failed}
        changes += [
            Change(row, None)
            for row in destination.rows
            if row.kind in PRUNED_KINDS and row.kind in fully_read and (row.kind, row.name) not in in_source
        ]
    return changes, skipped_rows


def _conflict(row: Row, destination: Content, secrets: Mapping[str | None, str]) -> str:
    """Return why an existing object prevents importing a row, or "" if none does."""
    if row.kind == NODE and row.name in destination.agents:
        return "a node with an agent already has this name here: rename the external node"
    # Both clusters may have been bootstrapped with the same token secret.
    holder = secrets.get(row.fields.get("SecretID"), row.name) if row.kind == TOKEN else row.name
    return "" if holder == row.name else f"token {holder} already uses this secret here, and is kept"


def _without_harmful(
    changes: Sequence[Change], old: Source, destination: Content, synchronized: Mapping[tuple[str, str], Row]
) -> tuple[list[Change], list[Skipped]]:
    """Withhold the changes that would break a lock, or delete an object that is only hidden in the old cluster."""
    withheld = []
    for change in changes:
        row = synchronized.get((change.row.kind, change.row.name), change.row)  # a query needs its old ID
        if row.kind == KEY and row.name in destination.locked_keys:
            withheld.append(Skipped(KEY, row.name, "a session in this cluster holds its lock, so it is kept"))
        elif change.after is None and isinstance(old, Api) and is_hidden(old, row):
            withheld.append(Skipped(row.kind, row.name, HIDDEN_REASON, failed=True))
    return _except(changes, withheld), withheld


def _except(changes: Iterable[Change], skipped: Iterable[Skipped]) -> list[Change]:
    names = {(item.kind, item.name) for item in skipped}
    return [change for change in changes if (change.row.kind, change.row.name) not in names]


class ContinuousImporter:
    """Imports the old cluster's changes, including deletions, one pass at a time.

    An object is written again only when it changes there, because hosts that have cut over write to the new cluster.
    """

    def __init__(self, old: Api, new: Api, *, prune: bool) -> None:
        self._source_api, self._new, self._prune = old, new, prune
        self._imported: set[tuple[str, str]] = set()
        self._synchronized: dict[tuple[str, str], Row] = {}
        """The old cluster's rows, as they were when the new cluster last had the same."""
        self._reported: set[Skipped] = set()

    def step(self) -> tuple[list[Change], list[Skipped]]:
        """Run one pass. Return the changes and the newly skipped objects."""
        source, destination = read_content(self._source_api), read_content(self._new)
        changes, skipped = compare(source, destination, prune=self._prune)
        rows = {(row.kind, row.name): row for row in source.rows}
        in_source = set(rows)
        unchanged = {key for key, row in rows.items() if self._synchronized.get(key) == row}
        changes = [change for change in changes if (change.row.kind, change.row.name) not in unchanged]
        fully_read = source.kinds - {item.kind for item in source.skipped if item.failed}
        removed = {key for key in self._imported - in_source if key[0] in fully_read}
        deleted = {(change.row.kind, change.row.name) for change in changes if change.after is None}
        changes += [Change(row, None) for row in destination.rows if (row.kind, row.name) in removed - deleted]
        changes, withheld = _without_harmful(changes, self._source_api, destination, self._synchronized)
        rejected = write_changes(self._new, changes)
        skipped += [*source.skipped, *withheld, *rejected]
        removed -= {(item.kind, item.name) for item in (*withheld, *rejected) if item.failed}
        self._imported = in_source | (self._imported - removed)
        pending = {(item.kind, item.name) for item in skipped}
        self._synchronized = {key: row for key, row in self._synchronized.items() if key not in removed} | {
            key: row for key, row in rows.items() if row.kind in destination.kinds and key not in pending
        }
        newly_skipped = [item for item in dict.fromkeys(skipped) if item not in self._reported]
        self._reported.update(newly_skipped)
        return _except(changes, rejected), newly_skipped


def _watch(args: Args, old: Api, new: Api) -> int:
    """Import until the command is stopped."""
    importer, interval_s = (
        ContinuousImporter(old, new, prune=args.boolean("prune")),
        args.seconds("every", DEFAULT_INTERVAL_S),
    )
    _print_pass((), read_unsupported(old))
    note(f"Importing every {interval_s:g} s; stop with Ctrl-C once your clients have migrated")
    return _repeat(importer.step, interval_s)


def _repeat(step: Callable[[], tuple[list[Change], list[Skipped]]], interval_s: float) -> int:
    """Run passes until the command is interrupted."""
    try:
        while True:
            try:
                _print_pass(*step())
            except CliError as error:
                note(f"{_now()} {error}. Trying again in {interval_s:g} s")
            time.sleep(interval_s)
    except KeyboardInterrupt:
        return 0


def _now() -> str:
    return datetime.datetime.now().astimezone().strftime("%H:%M:%S")


def _print_pass(changes: Iterable[Change], skipped: Iterable[Skipped]) -> None:
    for change in changes:
        echo(f"{_now()} {change.sign} {change.row.kind} {change.row.name}")
    for item in skipped:
        echo(Styled(f"{_now()} skipped: {item.kind} {item.name}: {item.reason}", "yellow"))


def _report(source: Content, changes: Sequence[Change], skipped: Sequence[Skipped], *, dry_run: bool) -> None:
    """Print the counts by kind, then the skipped objects with their reasons."""
    reads = Counter(row.kind for row in source.rows)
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
            echo(Styled(f"  {item.kind} {item.name}: {item.reason}", "red" if item.failed else "yellow"))
    echo(
        "\nNothing was written."
        if dry_run
        else "\nImported."
        if changes
        else "\nNothing to do: everything is already imported."
    )


def _json(changes: Iterable[Change], skipped: Iterable[Skipped], *, applied: bool) -> dict[str, Any]:
    return {
        "Changes": [
            {"Action": _ACTIONS[change.sign], "Kind": change.row.kind, "Name": change.row.name} for change in changes
        ],
        "LeftOut": [
            {"Kind": item.kind, "Name": item.name, "Reason": item.reason, "Failed": item.failed} for item in skipped
        ],
        "Applied": applied,
    }  # fmt: skip
