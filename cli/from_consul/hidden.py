"""Detects what ACLs hide from an import, by asking about single names. Consul before 1.11 filters lists silently."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cached_property

from cli.client import Api, key_path, quote
from cli.commands.apply_plan import Change
from cli.commands.apply_rows import INTENTION, KEY, Row
from cli.errors import Rejected
from cli.from_consul.rows import NODE, QUERY, Skipped, removed_services
from raftstate.chain import stored_kinds
from raftstate.model.acl import MANAGEMENT_ID

PROBE_NAME = "lictor-import-probe"
"""Only a rule for all names, or the default policy, lets a token read this one."""
HIDDEN_REASON = "ACLs hide some or all of them: use a management token"
ACLS_DISABLED = 401
_DENIED = 403
_PROBES = (
    (KEY, Row(KEY, PROBE_NAME, {})),
    (INTENTION, Row(INTENTION, f"* => {PROBE_NAME}", {})),
    ("configuration entry", Row("service-defaults", PROBE_NAME, {})),
    (QUERY, Row(QUERY, PROBE_NAME, {})),
    (NODE, Row(NODE, PROBE_NAME, {})),
)


class Visibility:
    """What a token may read in the old cluster. Permissions can change, so create one for each pass.

    Its methods raise :class:`CliError` if the cluster fails to respond.
    """

    def __init__(self, api: Api) -> None:
        self._api = api

    def hidden_kinds(self) -> Iterator[Skipped]:
        """Yield a warning for each kind of object that the token cannot read under every name."""
        return (Skipped(kind, "", HIDDEN_REASON) for kind, row in _PROBES if self._hides(row))

    def may_hide_removed(self, change: Change) -> bool:
        """Whether something that a change removes may only be hidden from the token, rather than deleted."""
        if change.after is None and self._hides(change.row):
            return True
        return any(not self._may_read("service", name) for name in removed_services(change))

    def _hides(self, row: Row) -> bool:
        if row.kind == KEY:
            return self._is_denied(key_path(row.name), {})
        if row.kind == INTENTION:
            destination = row.name.partition(" => ")[2].partition("/")[0]
            return self._is_denied("/v1/connect/intentions/match", {"by": "destination", "name": destination})
        if row.kind in (QUERY, NODE):
            return not self._may_read("query" if row.kind == QUERY else "node", row.name)
        return row.kind in stored_kinds() and self._is_denied(f"/v1/config/{row.kind}/{quote(row.name)}", {})

    @cached_property
    def _is_unrestricted(self) -> bool:
        """Whether ACLs are disabled, or the token has the management policy and nothing that could override it."""
        try:
            response = self._api.get("/v1/acl/token/self", allow_404=True)
        except Rejected as error:
            return error.status == ACLS_DISABLED
        token = response.json() if response.status == 200 else {}
        return [policy["ID"] for policy in token.get("Policies") or ()] == [MANAGEMENT_ID] and not token.get("Roles")

    def _is_denied(self, path: str, params: Mapping[str, str]) -> bool:
        if self._is_unrestricted:
            return False
        try:
            self._api.get(path, params, accepted=(400, 404))
        except Rejected as error:
            if error.status != _DENIED:
                raise
            return True
        return False

    def _may_read(self, resource: str, name: str) -> bool:
        """Ask as Consul's web UI does, because the catalog responds to a denied read as if nothing existed.

        Consul before 1.7 lacks the endpoint. So does Lictor, which marks its filtered lists.
        """
        if self._is_unrestricted:
            return True
        question = [{"Resource": resource, "Segment": name, "Access": "read"}]
        try:
            response = self._api.write("POST", "/v1/internal/acl/authorize", question)
        except Rejected as error:
            if error.status not in (_DENIED, 404, 405, 501):
                raise
            return error.status != _DENIED
        return bool(response.json()[0]["Allow"])
