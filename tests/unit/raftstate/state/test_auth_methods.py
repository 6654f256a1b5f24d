"""Stored auth methods, binding rules and templated policies, including rows from older versions."""

import msgspec

from raftstate.model.rows.acl import Role, TemplatedPolicy, TemplateVariables, Token
from raftstate.model.rows.auth_method import AuthMethod, BindingRule, MethodConfig
from raftstate.model.wire import to_msgpack
from raftstate.state import commands as c
from raftstate.state.auth_methods import AuthMethods
from raftstate.state.envelope import decode_envelope
from raftstate.state.machine import StateMachine
from tests.support.state.log import Log

SECRET = "ab" * 32
WEB = TemplatedPolicy("builtin/service", TemplateVariables("web"))


def test_deleting_a_method_deletes_its_rules_and_tokens() -> None:
    log = Log()
    for name in ("ci", "sso"):
        log.do(c.UpsertAuthMethod(AuthMethod(name, "jwt")))
        log.do(c.UpsertBindingRule(BindingRule(f"rule-{name}", name, "role", "r")))
        log.do(c.UpsertToken(Token(f"token-{name}", name.encode().hex().ljust(64, "0"), auth_method=name)))
    log.do(c.UpsertToken(Token("own", SECRET)))
    assert log.do(c.DeleteAuthMethod("ci")) is True
    assert [row.name for row in log.ask("acl.auth_methods").value] == ["sso"]
    assert [row.id for row in log.ask("acl.binding_rules").value] == ["rule-sso"]
    assert {row.accessor_id for row in log.ask("acl.tokens").value} == {"token-sso", "own"}
    assert log.do(c.DeleteAuthMethod("ci")) is False
    assert log.do(c.DeleteBindingRule("rule-sso")) is True


def test_invalid_input_is_rejected() -> None:
    log = Log()
    log.do(c.UpsertAuthMethod(AuthMethod("m", "jwt")))
    log.do(c.UpsertAuthMethod(AuthMethod("n", "jwt")))
    log.do(c.UpsertBindingRule(BindingRule("b", "m", "role", "r")))
    assert "Name" in log.refused(c.UpsertAuthMethod(AuthMethod("a b", "jwt")))[1]
    assert "immutable" in log.refused(c.UpsertAuthMethod(AuthMethod("m", "oidc")))[1]
    clear = MethodConfig(oidc_client_secret="x")
    assert "in plaintext" in log.refused(c.UpsertAuthMethod(AuthMethod("o", "oidc", clear)))[1]
    assert "cannot find auth method" in log.refused(c.UpsertBindingRule(BindingRule("x", "o", "role", "r")))[1]
    assert "immutable" in log.refused(c.UpsertBindingRule(BindingRule("b", "n", "role", "r")))[1]
    assert "BindType" in log.refused(c.UpsertBindingRule(BindingRule("x", "m", "team", "r")))[1]
    assert log.do(c.UpsertAuthMethod(AuthMethod("m", "jwt", description="d"), cas_index=0)) is False


def test_templated_policies_expand_to_rules() -> None:
    log = Log()
    elsewhere = TemplatedPolicy("builtin/node", TemplateVariables("n"), ("dc9",))
    log.do(c.UpsertRole(Role("r", "r", templated_policies=(WEB, elsewhere))))
    log.do(c.UpsertToken(Token("t", SECRET, roles=("r",), templated_policies=(WEB, TemplatedPolicy("builtin/dns")))))
    rules = log.ask("acl.resolve", secret_hash=SECRET, datacenter="dc1").value.rules
    assert [("web-sidecar-proxy" in text, "query_prefix" in text) for text in rules] == [(True, False), (False, True)]
    for wrong in (
        TemplatedPolicy("builtin/x"),
        TemplatedPolicy("builtin/service"),
        TemplatedPolicy("builtin/dns", TemplateVariables("x")),
        TemplatedPolicy("builtin/service", TemplateVariables('a"/')),
    ):
        assert "TemplatedPolicies" in log.refused(c.UpsertToken(Token("t", SECRET, templated_policies=(wrong,))))[1]


def test_a_snapshot_restores_all_auth_state() -> None:
    log = Log()
    config = MethodConfig(claim_mappings={"team": "team"}, jwks_url="http://x", clock_skew_leeway="1m")
    log.do(c.UpsertAuthMethod(AuthMethod("m", "jwt", config, max_token_ttl_s=60.0)))
    log.do(c.UpsertBindingRule(BindingRule("b", "m", "templated-policy", "builtin/node", TemplateVariables("n"))))
    log.do(c.UpsertToken(Token("t", SECRET, templated_policies=(WEB,), auth_method="m")))
    fresh = StateMachine()
    with log.machine.snapshot() as snapshot:
        fresh.restore(list(snapshot))
    assert fresh.digest() == log.machine.digest()
    assert fresh.store.of(AuthMethods).rows == log.machine.store.of(AuthMethods).rows


def test_rows_of_version_0_1_0_are_read() -> None:
    """At 7c9ef9a a token and a role had these fields."""
    token = {"AccessorID": "t", "SecretHash": SECRET, "Document": {}, "Policies": ["p"], "Local": False}
    store = StateMachine().store
    key, row = store.tokens.unpack(to_msgpack(token))
    assert (key, row) == ("t", Token("t", SECRET, policies=("p",)))
    key, old = store.acl_roles.unpack(to_msgpack({"ID": "r", "Name": "ops", "Policies": ["p"]}))
    assert (key, old) == ("r", Role("r", "ops", policies=("p",)))
    envelope = msgspec.msgpack.encode(["", "2026-01-01T00:00:00Z", ["UpsertToken", token]])
    assert decode_envelope(envelope).command == c.UpsertToken(Token("t", SECRET, policies=("p",)))
