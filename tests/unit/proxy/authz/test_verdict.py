"""How the decisions about a pair are summed up and explained."""

from itertools import product

from msgspec.structs import replace

from proxy.authz import Request, compile_policy
from proxy.authz.reasons import refusal_of
from proxy.authz.verdict import verdict_of
from raftstate.model.rows.intention import HTTPMatch, Intention, Permission, as_stored, split_peer_reference, with_jwt
from raftstate.model.values.identity import Identity
from tests.support.trust.jwt import JWT

WEB = Identity("web")


def intention(text: str) -> Intention:
    """Parse an action, or permissions such as ``deny:/admin allow:/``."""
    if ":" not in text:
        return Intention("web", "api", action=text)
    pairs = (word.split(":") for word in text.split())
    return Intention(
        "web", "api", permissions=tuple(Permission(action, HTTPMatch(path_prefix=path)) for action, path in pairs)
    )


def test_a_verdict_is_absolute_only_if_it_holds_for_every_request_and_instance() -> None:
    for texts, verdict in {
        "allow,allow": "allowed",
        "deny,deny:/a": "denied",
        "allow:/ deny:/a": "all-http",
        "allow:/a": "some-requests",
        "deny:/a allow:/": "some-requests",
        "deny:/ allow:/": "denied",
        "allow,deny": "except-instances",
        "deny,allow:/a": "some-instances",
        "allow:/,deny": "some-requests",
    }.items():
        general, *overrides = (
            compile_policy([intention(text)], False).decide(WEB, "api", "") for text in texts.split(",")
        )
        assert verdict_of(general, overrides) == verdict, texts


def on_admin_port(action: str) -> Intention:
    return as_stored(replace(intention(action), ports=("admin",)))


def test_a_refusal_names_the_part_of_the_intention_that_denied() -> None:
    for row, request, words in (
        (intention("deny"), "", "from web to api denies the call."),
        (intention("maybe"), "", "is invalid"),
        (intention("allow:/b"), "", "not an HTTP request"),
        (intention("allow:/b"), "GET /a", "no permission that allows GET /a"),
        (intention("deny:/a"), "GET /a", "a permission that denies GET /a"),
        (with_jwt(intention("allow"), JWT), "GET /a", "requires a token for GET /a"),
        (on_admin_port("allow"), "", "allows only port admin"),
        (on_admin_port("deny"), "", "denies port admin"),
        (Intention("*", "api", action="deny", source_peer="eu"), "", "from any service in peer eu to api denies"),
        (Intention("db", "api", source_peer="eu"), "", "not exported to peer eu"),
        (Intention("db", "api"), "", "the default is to deny"),
    ):
        source = "web@eu.peer" if row.source_peer else "web"
        decision = compile_policy([row], False).decide_request(
            Identity.named(source), "api", "", Request("GET", "/a")
        )
        assert not decision.allowed
        assert words in repr(refusal_of(decision, request, source, "api"))


def test_a_source_is_in_a_peer_only_with_the_whole_notation() -> None:
    assert split_peer_reference("peer:EU/web") == ("eu", "web")
    for reference in ("peer:eu", "peer:/web", "team/web"):
        assert split_peer_reference(reference) == ("", reference)


def test_a_namesake_in_another_datacenter_gets_the_stricter_of_its_instances_and_its_services_decision() -> None:
    by_strictness = ["deny", "allow:/a", "allow"]
    for own, general, default in product(by_strictness, [*by_strictness, ""], ("allow", "deny")):
        for_instance = replace(intention(own), source_name="one", source_service="web")
        policy = compile_policy([for_instance, intention(general)] if general else [for_instance], default == "allow")
        decision = policy.decide(Identity.named("web@dc2", "one"), "api", "")
        is_stricter = by_strictness.index(own) < by_strictness.index(general or default)
        assert (decision.intention == for_instance) == is_stricter, (own, general, default)


def test_a_decision_is_not_reused_for_another_service() -> None:
    policy = compile_policy([intention("allow")], False)
    assert [policy.decide(WEB, service, "db").allowed for service in ("api", "db")] == [True, False]
