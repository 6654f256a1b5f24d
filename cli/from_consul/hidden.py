"""Detects what ACLs hide from an import. Consul before 1.11 filters lists silently, but rejects a read by name."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from cli.client import Api, key_path, quote
from cli.commands.apply_rows import INTENTION, KEY, Row
from cli.errors import Rejected
from cli.from_consul.rows import QUERY, Skipped
from raftstate.chain import stored_kinds

PROBE_NAME = "lictor-import-probe"
"""Only a rule for all names, or the default policy, lets a token read this one."""
HIDDEN_REASON = "ACLs hide some of them: use a management token"
_PROBES = (
    (KEY, Row(KEY, PROBE_NAME, {})),
    (INTENTION, Row(INTENTION, f"* => {PROBE_NAME}", {})),
    ("configuration entry", Row("service-defaults", PROBE_NAME, {})),
)


def hidden_kinds(api: Api) -> Iterator[Skipped]:
    """Yield a warning for each kind of object that the token cannot read under every name."""
    return (Skipped(kind, "some", HIDDEN_REASON) for kind, row in _PROBES if is_hidden(api, row))


def is_hidden(api: Api, row: Row) -> bool:
    """Whether the token may not read an object, so that its absence from a list does not mean that it was deleted."""
    if row.kind == KEY:
        return _is_denied(api, key_path(row.name), {})
    if row.kind == INTENTION:
        destination = row.name.partition(" => ")[2].partition("/")[0]
        return _is_denied(api, "/v1/connect/intentions/match", {"by": "destination", "name": destination})
    if row.kind == QUERY:
        return _is_denied(api, f"/v1/query/{quote(row.id)}", {})
    return row.kind in stored_kinds() and _is_denied(api, f"/v1/config/{row.kind}/{quote(row.name)}", {})


def _is_denied(api: Api, path: str, params: Mapping[str, str]) -> bool:
    try:
        api.get(path, params, accepted=(400, 404, 405, 500, 501))
    except Rejected as error:
        return error.status == 403
    return False
