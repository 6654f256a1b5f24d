"""Commands and queries of auth methods and binding rules.

The state machine only stores methods and rules. The server that handles a login evaluates them.
"""

import re

from raftstate.model.rows.auth_method import BIND_TYPES, GLOBAL, AuthMethod, BindingRule
from raftstate.state import acl
from raftstate.state.commands import (
    DeleteAuthMethod,
    DeleteBindingRule,
    DeleteGlobalLoginTokens,
    DeleteToken,
    UpsertAuthMethod,
    UpsertBindingRule,
)
from raftstate.state.names import require_description, require_name, require_text
from raftstate.state.refusal import INVALID, Refused
from raftstate.state.replication_tables import replication_state
from raftstate.state.result import ReadResult
from raftstate.state.step import Step, cas_matches
from raftstate.state.store import Store
from raftstate.state.table import Table, in_order

METHODS = ("auth-methods",)
"""The watch key that every change in this module triggers."""
TEXT_MAX = 4096
_NAME = re.compile("[A-Za-z0-9_-]{1,128}")


class AuthMethods(Table[str, AuthMethod]):
    """Auth methods by name."""

    name, row_type, keyed_by = "acl-auth-methods", AuthMethod, "name"


class BindingRules(Table[str, BindingRule]):
    """Binding rules by id."""

    name, row_type = "acl-binding-rules", BindingRule


def upsert_method(step: Step, command: UpsertAuthMethod) -> bool:
    """Write an auth method."""
    method, methods = command.method, step.store.of(AuthMethods)
    old = methods.rows.get(method.name)
    if not cas_matches(command.cas_index, old):
        return False
    if not _NAME.fullmatch(method.name):
        raise Refused(
            INVALID,
            f"Invalid Auth Method: Name {method.name[:80]!r}: use 1 to 128 letters, digits, hyphens and underscores",
        )
    if old is not None and old.type != method.type:
        raise Refused(INVALID, "the Type field of an Auth Method is immutable: create a new one")
    if method.config.oidc_client_secret:
        raise Refused(INVALID, "OIDCClientSecret is never stored in plaintext: it must be encrypted")
    if method.config.service_account_jwt:
        raise Refused(INVALID, "ServiceAccountJWT is never stored in plaintext: it must be encrypted")
    require_text(method.display_name, "DisplayName")
    require_description(method.description, "Description", TEXT_MAX)
    step.put(methods, method, METHODS)
    return True


def delete_method(step: Step, command: DeleteAuthMethod) -> bool:
    """Delete an auth method with its binding rules and the tokens that it issued."""
    store, name = step.store, command.name
    if (deleted := store.of(AuthMethods).rows.get(name)) is None:
        return False
    step.remove(store.of(AuthMethods), name, METHODS)
    for id in [row.id for row in store.of(BindingRules).rows.values() if row.auth_method == name]:
        store.of(BindingRules).remove(id)
    includes_global = _deletes_global_tokens(store, deleted)
    for token in [row for row in store.tokens.rows.values() if row.auth_method == name]:
        if token.local or includes_global:
            acl.delete(step, DeleteToken(token.accessor_id))
    return True


def _deletes_global_tokens(store: Store, deleted: AuthMethod) -> bool:
    """After a promotion, a global token may come from another datacenter's method of the same name."""
    state = replication_state(store)
    return state is None or (not state.is_secondary and (not state.primary.epoch or deleted.token_locality == GLOBAL))


def delete_global_tokens(step: Step, command: DeleteGlobalLoginTokens) -> int:
    """Delete the global tokens that auth methods of a name issued."""
    rows = (row for row in step.store.tokens.rows.values() if row.auth_method and not row.local)
    accessors = sorted(row.accessor_id for row in rows if row.auth_method == command.auth_method)
    for accessor_id in accessors:
        acl.delete(step, DeleteToken(accessor_id))
    return len(accessors)


def upsert_rule(step: Step, command: UpsertBindingRule) -> bool:
    """Write a binding rule."""
    rule, rules = command.rule, step.store.of(BindingRules)
    old = rules.rows.get(rule.id)
    if not cas_matches(command.cas_index, old):
        return False
    require_name(rule.id, "binding rule id")
    if rule.auth_method not in step.store.of(AuthMethods).rows:
        raise Refused(INVALID, f"cannot find auth method with name {rule.auth_method[:80]!r}")
    if old is not None and old.auth_method != rule.auth_method:
        raise Refused(INVALID, "the AuthMethod field of a Binding Rule is immutable: create a new one")
    if rule.bind_type not in BIND_TYPES:
        raise Refused(
            INVALID,
            f"Invalid Binding Rule: unknown BindType {rule.bind_type[:40]!r}: use one of {', '.join(BIND_TYPES)}",
        )
    require_name(rule.bind_name, "BindName", length_max=TEXT_MAX)
    require_text(rule.selector, "Selector", length_max=TEXT_MAX)
    require_description(rule.description, "Description", TEXT_MAX)
    step.put(rules, rule, METHODS)
    return True


def delete_rule(step: Step, command: DeleteBindingRule) -> bool:
    """Delete a binding rule. Tokens issued under it remain valid."""
    return step.remove(step.store.of(BindingRules), command.id, METHODS)


def method(store: Store, name: str) -> ReadResult:
    """An auth method by name, or None."""
    return store.result(store.of(AuthMethods).rows.get(name), METHODS)


def methods(store: Store) -> ReadResult:
    """All auth methods by name."""
    return store.result(in_order(store.of(AuthMethods).rows), METHODS)


def rule(store: Store, id: str) -> ReadResult:
    """A binding rule by id, or None."""
    return store.result(store.of(BindingRules).rows.get(id), METHODS)


def rules(store: Store, auth_method: str = "") -> ReadResult:
    """All binding rules by id, or those of one auth method."""
    rows = in_order(store.of(BindingRules).rows)
    return store.result([row for row in rows if auth_method in ("", row.auth_method)], METHODS)
