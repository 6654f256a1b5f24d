"""Finds the changes that have removed access since a snapshot was saved, and the commands that repeat them. Pure."""

import datetime
import hashlib
import json
import shlex
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

import msgspec

from raftstate.model.rows.acl import ANONYMOUS_ID, NodeIdentity, Policy, Role, ServiceIdentity, TemplatedPolicy, Token
from raftstate.model.rows.acl import expired as has_expired
from raftstate.model.rows.certificates import Revocation
from raftstate.model.rows.cluster_settings import ClusterSetting
from raftstate.model.rows.hosts import Host, host_id_in, host_pattern
from raftstate.model.rows.intention import ALLOW_ALL, DENY, DENY_ALL, Intention, rule_of
from raftstate.model.wire import Wire
from raftstate.state.intentions import sides_of

_DEFAULT_POLICIES = ("cluster.default_intention_policy", "cluster.acl_default_policy")
_HIDDEN_SECRETS = ("", "<hidden>")


class Repeat(NamedTuple):
    """The command that repeats a change."""

    command: str
    arguments: tuple[str, ...]
    name: str
    """Names the object in a list without commands."""
    stdin: str = ""
    label: str = ""
    """Names the object, if the arguments do not."""

    def lines(self, datacenter: str) -> Iterator[str]:
        """Yield it as lines of a shell script."""
        if self.label:
            yield f"# {shlex.quote(self.label)}"
        scope = ("-datacenter", datacenter) if datacenter else ()
        pipe = f"printf %s {shlex.quote(self.stdin)} | " if self.stdin else ""
        yield f"{pipe}lictor {self.command} {shlex.join((*scope, *self.arguments))}"


class Divergence(NamedTuple):
    """Tells the cluster's own changes from the snapshot's writes that the cluster has lost."""

    common_index: int | None = None
    """The last write that both have. None: take every difference for a change of the cluster."""

    def was_known(self, saved: Intention | Token | Role | Policy) -> bool:
        """Whether the cluster has had this row of the snapshot, so that it was deleted if it is missing."""
        return self.common_index is None or saved.create_index <= self.common_index

    def is_unseen(self, modify_index: int) -> bool:
        """Whether the snapshot has not seen this write of the cluster."""
        return self.common_index is None or modify_index > self.common_index


NO_LOST_WRITES = Divergence()


class Link(Wire, frozen=True):
    """A reference to a policy or a role."""

    id: str


class AclObject(Wire, frozen=True):
    """A token, role or policy, as the API lists it."""

    id: str = ""
    accessor_id: str = ""
    secret_id: str = ""
    modify_index: int = 0
    policies: tuple[Link, ...] = ()
    roles: tuple[Link, ...] = ()
    service_identities: tuple[ServiceIdentity, ...] = ()
    node_identities: tuple[NodeIdentity, ...] = ()
    templated_policies: tuple[TemplatedPolicy, ...] = ()


# -- revocations -----------------------------------------------------------------------------------------------------


def _flag(name: str, value: str) -> tuple[str, ...]:
    return (name, value) if value else ()


# -- ACLs ------------------------------------------------------------------------------------------------------------


def deleted_tokens(saved: Iterable[Token], current: Collection[AclObject], now: datetime.datetime) -> list[Repeat]:
    """Return the tokens whose secrets would work again."""
    hashes = {hashlib.sha256(row.secret_id.encode()).hexdigest() for row in current}
    unreadable = {ANONYMOUS_ID, *(row.accessor_id for row in current if row.secret_id in _HIDDEN_SECRETS)}
    return [
        Repeat(
            "acl token delete",
            ("-accessor-id", token.accessor_id),
            f"token/{token.accessor_id}",
            label=_token_label(token),
        )
        for token in saved
        if token.secret_hash not in hashes
        and token.accessor_id not in unreadable
        and not (token.expiration_time and has_expired(token.expiration_time, now))
    ]


def _token_label(token: Token) -> str:
    names = [row.service_name for row in token.service_identities] + [row.node_name for row in token.node_identities]
    return ", ".join(filter(None, (token.description, *names)))


def without_host_tokens(
    saved: Iterable[Token], hosts: Iterable[Host], current: Iterable[AclObject], revoked: Iterable[Revocation]
) -> list[Token]:
    """Omit the tokens that a restore leaves as they are; see `raftstate.state.hosts.keep_hosts`."""
    with_tokens = {host_id_in(row.accessor_id) for row in current}
    serials = {row.value for row in revoked}
    owners = {host.id: host for host in hosts}

    def is_kept(id: str) -> bool:
        return id in owners and (bool(owners[id].join_token) or id in with_tokens or host_pattern(id) in serials)

    return [token for token in saved if not is_kept(host_id_in(token.accessor_id))]


def deleted_objects(kind: str, saved: Iterable[Policy | Role], current: Iterable[AclObject]) -> list[Repeat]:
    """Return the policies or roles that would exist again."""
    ids = {row.id for row in current}
    return [
        Repeat(f"acl {kind} delete", ("-name", row.name), f"{kind}/{row.name}") for row in saved if row.id not in ids
    ]


def changed_policies(saved: Iterable[Policy], current: Iterable[AclObject]) -> list[str]:
    """Return the policies that would get earlier rules, by their IDs in the history."""
    indexes = {row.id: row.modify_index for row in current}
    return [f"policy/{row.name}" for row in saved if indexes.get(row.id, row.modify_index) != row.modify_index]


def narrowed(saved: Iterable[Token | Role], current: Iterable[AclObject], existing: Collection[str]) -> list[str]:
    """Return the tokens or roles that would regain something, by their IDs in the history.

    ``existing``: the IDs of the current policies and roles. The API shows no links to others.
    """
    by_id = {row.accessor_id or row.id: row for row in current}
    names = []
    for row in saved:
        now = by_id.get(row.accessor_id if isinstance(row, Token) else row.id)
        links = {*row.policies, *(row.roles if isinstance(row, Token) else ())}.intersection(existing)
        if now is not None and not {*links, *_identities(row)} <= {*_link_ids(now), *_identities(now)}:
            names.append(f"token/{row.accessor_id}" if isinstance(row, Token) else f"role/{row.name}")
    return names


def _link_ids(row: AclObject) -> list[str]:
    return [link.id for link in (*row.policies, *row.roles)]


def _identities(row: Token | Role | AclObject) -> tuple[object, ...]:
    return (*row.service_identities, *row.node_identities, *row.templated_policies)


# -- denials ---------------------------------------------------------------------------------------------------------


def default_policies(saved: Iterable[ClusterSetting], current: Mapping[str, str]) -> list[Repeat]:
    """Return the stored defaults of deny that the snapshot lacks."""
    denying = {row.name for row in saved if row.field_value == DENY}
    lost = [name for name in _DEFAULT_POLICIES if current.get(name) == DENY and name not in denying]
    return [Repeat("settings set", (name.removeprefix("cluster."), DENY), f"setting/{name}") for name in lost]


def intentions(
    saved: Iterable[Intention],
    current: Iterable[Intention],
    *,
    has_deletions: bool,
    divergence: Divergence = NO_LOST_WRITES,
) -> list[Repeat]:
    """Return the changes to intentions that may have denied a call.

    ``has_deletions``: whether an intention that only the snapshot has was deleted, and is not just unknown here.
    """
    before = {sides_of(row): row for row in saved}
    repeats = []
    for row in current:
        saved_row = before.pop(sides_of(row), None)
        old = rule_of(saved_row) if saved_row is not None else None
        new = rule_of(row)
        if old != new and new != ALLOW_ALL and old != DENY_ALL and divergence.is_unseen(row.modify_index):
            repeats.append(_create(row, has_ports=old is not None and bool(old.ports)))
    if has_deletions:
        deleted = [pair for pair, row in before.items() if rule_of(row).action != DENY and divergence.was_known(row)]
        repeats += [Repeat("intentions delete", _pair_flags(*pair), _pair_name(*pair)) for pair in deleted]
    return repeats


def _create(row: Intention, *, has_ports: bool) -> Repeat:
    """``has_ports``: whether it replaces an intention with named ports, which a write would otherwise keep."""
    source, destination = sides_of(row)
    name = _pair_name(source, destination)
    if row.permissions or row.jwt:
        body = {"SourceName": source, "DestinationName": destination, **_fields_to_write(row)}
        return Repeat("intentions create", ("-replace", "-file", "-"), name, json.dumps(body))
    flags = ["-replace", f"-{row.action}", *_pair_flags(source, destination)]
    if row.ports:
        flags += ["-port", ",".join(row.ports)]
    elif has_ports:
        flags.append("-all-ports")
    flags += _flag("-description", row.description)
    for key, value in row.meta.items():
        flags += ["-meta", f"{key}={value}"]
    return Repeat("intentions create", tuple(flags), name)


def _fields_to_write(row: Intention) -> dict[str, object]:
    fields = msgspec.to_builtins(row)
    rule = {name: _without_empty(fields[name]) for name in ("Action", "Permissions", "JWT") if fields[name]}
    notes = {name: fields[name] for name in ("Description", "Meta") if fields[name]}
    return {**rule, **notes, "Ports": row.ports or ()}


def _without_empty(value: object) -> object:
    if isinstance(value, dict):
        return {name: _without_empty(item) for name, item in value.items() if item}
    if isinstance(value, list | tuple):
        return [_without_empty(item) for item in value]
    return value


def _pair_name(source: str, destination: str) -> str:
    return f"intention {source} => {destination}"


def _pair_flags(source: str, destination: str) -> tuple[str, ...]:
    return "-from", source, "-to", destination
