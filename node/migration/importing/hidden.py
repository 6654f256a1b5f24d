"""Detects what ACLs hide from an import, by asking about single names. Consul before 1.11 filters lists silently."""

from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from functools import cached_property
from typing import NamedTuple

from node.api.client.client import ApiClient
from node.api.client.errors import Rejected
from node.api.client.subject import Read
from node.api.desired_state.rows import INTENTION, KEY
from node.migration.importing.rows import NODE, QUERY, RowKey, Skipped, name_of
from raftstate.entries import stored_kinds
from raftstate.model.rows.acl import MANAGEMENT_ID

PROBE_NAME = "lictor-import-probe"
"""Only a rule for all names, or the default policy, lets a token read this one."""
HIDDEN_REASON = "ACLs hide some or all of them: use a management token"
ACLS_DISABLED = 401
_DENIED = 403
_NOT_FOUND = (301, 400, 404)
"""Consul redirects or rejects a path with a name that it does not accept, such as ``a//b``."""
_PROBES = {
    KEY: (KEY, PROBE_NAME),
    INTENTION: (INTENTION, f"* => {PROBE_NAME}"),
    "configuration entry": ("service-defaults", PROBE_NAME),
    QUERY: (QUERY, PROBE_NAME),
    NODE: (NODE, PROBE_NAME),
}


class Presence(Enum):
    """What became of an object that a list did not have."""

    DELETED = auto()
    HIDDEN = auto()
    EXISTS = auto()
    """It was created, or the token regained access to it, after the list was read."""


class _OwnToken(NamedTuple):
    status: int
    """That of a request for the token itself."""
    is_management: bool = False
    """Whether it has the management policy and nothing else."""


class Visibility:
    """What a token may read in the old cluster. Permissions can change, so create one for each pass.

    Its methods raise UserFacingError if the cluster fails to respond.
    """

    def __init__(self, api: ApiClient | None) -> None:
        """``api``: None for a snapshot file, which hides nothing."""
        self._api = api

    def hidden_kinds(self) -> list[Skipped]:
        """Return a warning for each kind of object that a valid token cannot read under every name."""
        if self._api is not None and self._api.token and self._own_token.status == _DENIED:
            return []  # every list reports that the token does not exist
        warnings = []
        for kind, key in _PROBES.items():
            with suppress(Rejected):  # for example, Connect is disabled; reading the list reports real failures
                if self.presence(key) is Presence.HIDDEN:
                    warnings.append(Skipped(kind, "", HIDDEN_REASON))
        return warnings

    def presence(self, key: RowKey) -> Presence:
        """Read an object by name. Where Consul allows it, one response decides, because permissions can change."""
        kind, name = key
        if self._api is None or self._own_token.status == ACLS_DISABLED:
            return Presence.DELETED
        if kind == KEY:
            return self._read(self._api.kv.entries(name), bool)
        if kind in stored_kinds():  # Consul ignores the case of these names, and a batch does not
            return self._read(self._api.config.entry(kind, name), lambda body: body["Name"] == name)
        if kind == INTENTION:
            destination = name.partition(" => ")[2].partition("/")[0]
            matching = self._api.intentions.matching("destination", destination)
            return self._read(matching, lambda body: name in map(name_of, body.get(destination) or ()))
        if kind == QUERY and self._may_read("query", name):
            return self._read(self._api.queries.explain(name), lambda body: name_of(body["Query"]) == name)
        if kind == NODE and self._may_read("node", name):
            return self._read(self._api.catalog.node(name), lambda body: body and body["Node"]["Node"] == name)
        return Presence.HIDDEN if kind in (QUERY, NODE) else Presence.DELETED

    def presence_of_instance(self, node: str, service: str, id: str) -> Presence:
        """Like `presence`, for a service instance on an external node."""
        if self._api is None or self._own_token.status == ACLS_DISABLED:
            return Presence.DELETED
        if not self._may_read("service", service):
            return Presence.HIDDEN
        return self._read(self._api.catalog.node(node), lambda body: not body or id in (body["Services"] or ()))

    @cached_property
    def _own_token(self) -> _OwnToken:
        assert self._api is not None
        try:
            response = self._api.acl.own_token().send(accepted=(404,))
        except Rejected as error:
            return _OwnToken(error.status)
        if response.status != 200:
            return _OwnToken(response.status)
        token = response.json()
        policies = [policy["ID"] for policy in token.get("Policies") or ()]
        return _OwnToken(response.status, policies == [MANAGEMENT_ID] and not token.get("Roles"))

    def _read[T](self, read: Read[T], has_it: Callable[[T], object]) -> Presence:
        response = read.send(accepted=(_DENIED, *_NOT_FOUND))
        if response.status == _DENIED:
            return Presence.HIDDEN
        return Presence.EXISTS if response.status == 200 and has_it(response.json()) else Presence.DELETED

    def _may_read(self, resource: str, name: str) -> bool:
        """Ask as Consul's web UI does, because the catalog responds to a denied read as if nothing existed.

        Consul before 1.7 lacks the endpoint. So does Lictor, which marks its filtered lists.
        """
        assert self._api is not None
        if self._own_token.is_management:
            return True
        try:
            return self._api.acl.may_read_in_consul(resource, name)
        except Rejected as error:
            if error.status not in (_DENIED, 404, 405, 501):
                raise
            return error.status != _DENIED
