"""Detects what ACLs hide from an import, by asking about single names. Consul before 1.11 filters lists silently."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property

from cli.client import Api, key_path, quote
from cli.commands.apply_rows import INTENTION, KEY
from cli.errors import Rejected
from cli.from_consul.rows import NODE, QUERY, RowKey, Skipped
from raftstate.chain import stored_kinds
from raftstate.model.acl import MANAGEMENT_ID

PROBE_NAME = "lictor-import-probe"
"""Only a rule for all names, or the default policy, lets a token read this one."""
HIDDEN_REASON = "ACLs hide some or all of them: use a management token"
ACLS_DISABLED = 401
_DENIED = 403
_PROBES = {
    KEY: (KEY, PROBE_NAME),
    INTENTION: (INTENTION, f"* => {PROBE_NAME}"),
    "configuration entry": ("service-defaults", PROBE_NAME),
    QUERY: (QUERY, PROBE_NAME),
    NODE: (NODE, PROBE_NAME),
}


class Visibility:
    """What a token may read in the old cluster. Permissions can change, so create one for each pass.

    Its methods raise :class:`CliError` if the cluster fails to respond.
    """

    def __init__(self, api: Api | None) -> None:
        """``api``: None for a snapshot file, which hides nothing."""
        self._api = api

    def hidden_kinds(self) -> list[Skipped]:
        """Return a warning for each kind of object that a valid token cannot read under every name."""
        if self._api is not None and self._api.token and self._own_token[0] == _DENIED:
            return []  # every list reports that the token does not exist
        return [Skipped(kind, "", HIDDEN_REASON) for kind, key in _PROBES.items() if self.may_exist(key)]

    def may_exist(self, key: RowKey) -> bool:
        """Whether an object that a list did not have may only have been hidden from the token."""
        kind, name = key
        if self._is_unrestricted:
            return False
        if kind in (QUERY, NODE):
            return not self._may_read("query" if kind == QUERY else "node", name)
        if kind == INTENTION:
            params = {"by": "destination", "name": name.partition(" => ")[2].partition("/")[0]}
            return self._status("/v1/connect/intentions/match", params) == _DENIED
        if kind == KEY or kind in stored_kinds():
            path = key_path(name) if kind == KEY else f"/v1/config/{kind}/{quote(name)}"
            return self._status(path, {}) in (200, _DENIED)
        return False

    def may_read_service(self, name: str) -> bool:
        """Whether the token sees a service's instances."""
        return self._is_unrestricted or self._may_read("service", name)

    @cached_property
    def _own_token(self) -> tuple[int, bool]:
        """The status of a request for the token itself, and whether it has only the management policy."""
        assert self._api is not None
        try:
            response = self._api.get("/v1/acl/token/self", allow_404=True)
        except Rejected as error:
            return error.status, False
        token = response.json() if response.status == 200 else {}
        policies = [policy["ID"] for policy in token.get("Policies") or ()]
        return response.status, policies == [MANAGEMENT_ID] and not token.get("Roles")

    @property
    def _is_unrestricted(self) -> bool:
        return self._api is None or self._own_token[0] == ACLS_DISABLED or self._own_token[1]

    def _status(self, path: str, params: Mapping[str, str]) -> int:
        assert self._api is not None
        return self._api.get(path, params, accepted=(400, _DENIED, 404)).status

    def _may_read(self, resource: str, name: str) -> bool:
        """Ask as Consul's web UI does, because the catalog responds to a denied read as if nothing existed.

        Consul before 1.7 lacks the endpoint. So does Lictor, which marks its filtered lists.
        """
        assert self._api is not None
        question = [{"Resource": resource, "Segment": name, "Access": "read"}]
        try:
            response = self._api.write("POST", "/v1/internal/acl/authorize", question)
        except Rejected as error:
            if error.status not in (_DENIED, 404, 405, 501):
                raise
            return error.status != _DENIED
        return bool(response.json()[0]["Allow"])
