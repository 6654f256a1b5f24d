"""Intentions that require a JWT, between two sidecars."""

import asyncio
import json
import time

import msgspec
import pytest

from proxy.authz import JwtVerifier, Policy, Request, compile_policy, refusal_of
from proxy.message.headers import headers_of
from raftstate.model.proxy.sidecar import SidecarSelf
from raftstate.model.rows.intention import HeaderMatch, HTTPMatch, Intention, Permission, with_jwt
from raftstate.model.rows.jwt import ClaimHeader, JwtForwarding, JwtRequirement, ProviderRef, VerifyClaim
from raftstate.model.values.identity import Identity
from tests.support.http.filter import App, rig
from tests.support.promises import PATIENCE_S, eventually
from tests.support.sidecars.agentless import Mesh
from tests.support.sidecars.open_requests import SOURCES, silent
from tests.support.trust.jwt import ISSUER, JWT, SIGNER, WHOLE, provider

ADMIN = JwtRequirement((ProviderRef("okta", (VerifyClaim(("role",), "admin"),)),))
BY_PATH = with_jwt(
    Intention(
        "web",
        "api",
        permissions=(
            Permission("allow", HTTPMatch(path_prefix="/admin"), ADMIN),
            Permission("allow", HTTPMatch(path_prefix="/")),
        ),
    ),
    None,
)
WEB = Identity(service="web", instance="web-1")


class OlderPermission(msgspec.Struct, rename="pascal"):
    """A permission as releases without tokens know it."""

    action: str


class Older(msgspec.Struct, rename="pascal"):
    """An intention likewise."""

    action: str
    permissions: tuple[OlderPermission, ...]


def test_a_proxy_without_jwt_support_denies() -> None:
    """As older agents, sidecars and Envoys, which ignore fields that they don't know."""

    whole, by_path = (msgspec.convert(msgspec.to_builtins(one), Older) for one in (WHOLE, BY_PATH))
    assert whole.action not in ("allow", "deny")
    assert [one.action for one in by_path.permissions] == ["allow-jwt", "allow"]
    blind = compile_policy([msgspec.structs.replace(WHOLE, jwt=None)], default_allow=True)
    assert not blind.decide(WEB, "api", "").allowed


def test_the_first_matching_permission_decides_regardless_of_the_token() -> None:
    policy = compile_policy([BY_PATH], default_allow=False)
    assert policy.decide_request(WEB, "api", "", Request.of("GET", "/x")).allowed
    denied = policy.decide_request(WEB, "api", "", Request.of("GET", "/admin/x"))
    assert not denied.allowed
    assert "requires a token for GET /admin/x, and" in refusal_of(denied, "GET /admin/x", "web", "api").text
    assert not policy.decide_l4(WEB, "api", "").allowed
    assert not compile_policy([WHOLE], default_allow=False).decide_l4(WEB, "api", "").allowed


async def test_an_in_flight_request_keeps_its_token() -> None:
    now = [time.time()]
    tokens = JwtVerifier(lambda: now[0])
    tokens.set_providers([provider()])
    any_path = HTTPMatch(path_prefix="/")

    def policy(*matches: HTTPMatch) -> Policy:
        permissions = tuple(Permission("allow", match, JWT) for match in matches)
        return compile_policy([with_jwt(Intention("web", "db", permissions=permissions), None)], False, tokens)

    async with rig(App(answer=silent), policy(any_path)) as r:
        reader, writer = await r.connect()
        login = f"Authorization: Bearer {SIGNER.token(iss=ISSUER)}\r\n"
        writer.write(f"GET /a?access_token= HTTP/1.1\r\nHost: db\r\n{login}\r\n".encode())
        await eventually(lambda: bool(r.app.seen))
        now[0] += 3600
        r.policy = policy(HTTPMatch(path_exact="/a"))
        assert r.http.recheck(SOURCES) == 0
        r.policy = policy(HTTPMatch(path_exact="/b"))
        assert r.http.recheck(SOURCES) == 1
        async with asyncio.timeout(PATIENCE_S):
            assert b" 403 " in await reader.readline()
        writer.close()


async def _app(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while head := await reader.readuntil(b"\r\n\r\n"):
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(head), head))


async def test_sidecars_check_tokens_of_http1_requests() -> None:
    forwarding = JwtForwarding(claim_headers=(ClaimHeader("X-User", ("sub",)),))
    async with Mesh() as mesh:
        client, server, _ = await mesh.pair(_app)
        me = server.sidecar.config.self
        assert isinstance(me, SidecarSelf)
        rule = msgspec.structs.replace(WHOLE, source_name=client.service, destination_name=server.service)
        await server.push(
            self=msgspec.structs.replace(me, protocol="http"),
            intentions=(rule,),
            jwt_providers=(provider(forwarding=forwarding),),
        )
        reader, writer = await client.dial()

        async def ask(token: str, more: str = "") -> tuple[int, dict[str, str], str]:
            login = f"Authorization: Bearer {token}\r\n" if token else ""
            writer.write(f"GET /a%2Fb HTTP/1.1\r\nHost: x\r\n{login}{more}\r\n".encode())
            async with asyncio.timeout(PATIENCE_S):
                start, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
                headers = {name.lower(): value for name, value in (line.split(": ", 1) for line in lines)}
                body = (await reader.readexactly(int(headers["content-length"]))).decode()
            return int(start.split()[1]), headers, body

        status, headers, body = await ask("")
        assert (status, headers["www-authenticate"]) == (401, "Bearer")
        assert json.loads(body)["error"] == "this request needs a token: send Authorization: Bearer TOKEN"
        status, headers, body = await ask(SIGNER.token(iss=ISSUER, exp=1000))
        assert (status, 'error="invalid_token"' in headers["www-authenticate"]) == (401, True)
        assert "has expired" in json.loads(body)["error"]
        token = SIGNER.token(iss=ISSUER)
        status, _, body = await ask(token, "X_User: root\r\nx-user: root\r\n")
        assert (status, token in body, "root" in body, "x-user: jo" in body) == (200, False, False, True), body
        assert "GET /a%2Fb " in body
        (counts,) = [one for one in server.sidecar.report().traffic if one.source == client.service]
        assert "requires a token for GET" in counts.refused_by.text
        assert "has expired" in counts.refused_by.text


def test_a_request_allowed_by_its_token_is_forwarded_with_the_authorized_path() -> None:
    tokens = JwtVerifier(time.time)
    tokens.set_providers([provider()])
    optional = msgspec.structs.replace(JWT, allow_missing=True)
    permissions = (Permission("allow", HTTPMatch(path_prefix="/a"), optional),)
    policy = compile_policy([with_jwt(Intention("web", "api", permissions=permissions), None)], False, tokens)
    decision = policy.decide_request(WEB, "api", "", Request.of("GET", "/b/../a"))
    assert (decision.allowed, decision.by_path, decision.key_wait) == (True, True, None)


ADMIN = HeaderMatch("x-role", exact="admin")


@pytest.mark.parametrize(
    ("match", "method", "target", "roles", "allowed"),
    [
        (HTTPMatch(path_prefix="/a"), "GET", "/;x/a/file", (), False),
        (HTTPMatch(path_exact="/a"), "GET", "/a;x", (), False),
        (HTTPMatch(path_regex="/a/[a-z]+"), "GET", "/a;x/file", (), False),
        (HTTPMatch(path_exact="/a", methods=("GET",)), "HEAD", "/a;x", (), False),
        (HTTPMatch(header=(ADMIN,)), "GET", "/", (b"admin", b"guest"), False),
        (HTTPMatch(header=(ADMIN,)), "GET", "/", (b"guest, admin",), False),
        (HTTPMatch(path_prefix="/a"), "GET", "/b;x/a", (), True),
        (HTTPMatch(header=(ADMIN,)), "GET", "/", (b"guest", b"user"), True),
        (HTTPMatch(header=(msgspec.structs.replace(ADMIN, invert=True),)), "GET", "/", (), True),
    ],
)
def test_a_jwt_is_needed_if_any_interpretation_matches_its_permission(match, method, target, roles, allowed) -> None:
    tokens = JwtVerifier(time.time)
    tokens.set_providers([provider()])
    permissions = (Permission("allow", match, JWT), Permission("allow", HTTPMatch(path_prefix="/")))
    policy = compile_policy([with_jwt(Intention("web", "api", permissions=permissions), None)], False, tokens)
    request = Request(method, target, headers_of([(b"x-role", role) for role in roles]))
    assert policy.decide_request(WEB, "api", "", request).allowed is allowed


@pytest.mark.parametrize(("roles", "allowed"), [("user, admin", False), ("user, administrator", True)])
def test_an_element_of_a_header_value_can_only_restrict_access(roles: str, allowed: bool) -> None:
    def allows(*permissions: Permission) -> bool:
        policy = compile_policy([Intention("web", "api", permissions=permissions)], False)
        return policy.decide_request(WEB, "api", "", Request.of("GET", "/", {"x-role": roles})).allowed

    not_admin = msgspec.structs.replace(ADMIN, invert=True)
    assert allows(Permission("deny", HTTPMatch(header=(ADMIN,))), Permission("allow")) is allowed
    assert allows(Permission("allow", HTTPMatch(header=(not_admin,)))) is allowed
    assert not allows(Permission("allow", HTTPMatch(header=(ADMIN,))))


def test_a_permission_matches_a_header_whose_own_name_has_a_dot() -> None:
    denied = Permission("deny", HTTPMatch(header=(HeaderMatch("app.debug", present=True),)))
    policy = compile_policy([Intention("web", "api", permissions=(denied, Permission("allow")))], False)
    assert not policy.decide_request(WEB, "api", "", Request.of("GET", "/", {"App.Debug": "1"})).allowed
