"""A JWT provider behaves the same with Envoy as with a Lictor sidecar."""

import base64
import contextlib
import http.client
import json
import ssl
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from cli.api.client import Api
from tests.support.apps.threads import serving_http
from tests.support.envoy.sidecars import need_envoy
from tests.support.gateways.ingress import Mirror
from tests.support.nodes.dev_agent import LICTOR, dev_agent, running
from tests.support.ports import free_ports
from tests.support.promises import wait_until
from tests.support.trust.provider import Signer

pytestmark = pytest.mark.slow

SIGNER = Signer()
CLAIMS: dict[str, tuple[Any, str | None]] = {
    "https://example.com/role": ("admin", "admin"),
    "groups": (["a", "b c", 3], "a,b c,3"),
    "number": (1234567890123, "1234567890123"),
    "fraction": (0.1, "0.1"),
    "verified": (False, "false"),
    "object": ({"a": ['x"', {"b": 1}], "c": True}, '{"a":["x\\"",{"b":1}],"c":true}'),
    "name": (" Zoë ", "Zoë".encode().decode("latin-1")),
    "lines": ("a\r\nb", None),
    "empty": ([], None),
    "absent": (None, None),
}
"""By claim: its value, and the header that the app receives."""
PROVIDER = {
    "Kind": "jwt-provider",
    "Name": "login",
    "Audiences": ["https://site.example"],
    "JSONWebKeySet": {"Local": {"JWKS": base64.b64encode(json.dumps({"keys": [SIGNER.jwk()]}).encode()).decode()}},
    "Locations": [
        {"Header": {"Name": "Authorization", "ValuePrefix": "Bearer "}},
        {"Cookie": {"Name": "session"}},
        {"Cookie": {"Name": "private", "Forward": False}},
    ],
    "Forwarding": {
        "ClaimHeaders": [
            *({"Name": f"X-Claim-{number}", "Path": [name]} for number, name in enumerate(CLAIMS)),
            {"Name": "X-Nested", "Path": ["object", "c"]},
        ]
    },
}
LOGIN = {"Providers": [{"Name": "login"}]}
PERMISSIONS = [
    {"Action": "deny", "HTTP": {"PathPrefix": "/closed"}},
    {"Action": "deny", "HTTP": {"Methods": ["DELETE"]}},
    {"Action": "allow", "HTTP": {"PathPrefix": "/app/admin/open", "Methods": ["GET"]}},
    {"Action": "allow", "HTTP": {"PathPrefix": "/app/admin/ready", "Methods": ["HEAD"]}},
    {"Action": "allow", "HTTP": {"PathPrefix": "/app/admin", "Methods": ["GET"]}, "JWT": LOGIN},
    {"Action": "allow", "HTTP": {"PathPrefix": "/app/admin/health", "Methods": ["HEAD"]}},
    {"Action": "allow", "HTTP": {"PathPrefix": "/app"}},
    {"Action": "allow", "HTTP": {"PathPrefix": "/"}, "JWT": LOGIN},
]
Get = Callable[..., tuple[int, dict[str, str]]]


def token(**claims: Any) -> str:
    return SIGNER.token(**{"aud": "https://site.example", **claims})


@pytest.fixture(scope="module", params=["proxy", "envoy"])
def get(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Get]:
    yield from sidecar(request.param, tmp_path_factory, [PROVIDER], PERMISSIONS)


@pytest.fixture(params=["proxy", "envoy"])
def get_with_two_providers(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Get]:
    providers = [{"Kind": "jwt-provider", "Name": name, "JSONWebKeySet": PROVIDER["JSONWebKeySet"]} for name in "ab"]
    permissions = [
        {"Action": "allow", "HTTP": {"PathPrefix": prefix}, "JWT": {"Providers": [{"Name": name}]}}
        for name, prefix in (("b", "/b"), ("a", "/"))
    ]
    yield from sidecar(request.param, tmp_path_factory, providers, permissions)


def denying(prefix: str, **condition: Any) -> dict[str, Any]:
    return {"Action": "deny", "HTTP": {"PathPrefix": prefix, "Header": [condition]}}


@pytest.fixture(params=["proxy", "envoy"])
def get_with_denials(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Get]:
    provider = PROVIDER | {"Locations": [*PROVIDER["Locations"], {"QueryParam": {"Name": "key"}}]}
    permissions = [
        denying("/claim", Name="X-Claim-1", Exact="guest"),
        denying("/unless", Name="x_claim_1", Exact="staff", Invert=True),
        denying("/caller", Name="X-Forwarded-Client-Cert", Suffix="/svc/web"),
        denying("/forged", Name="X-Forwarded-Client-Cert", Suffix="/svc/ops", Invert=True),
        denying("/sent", Name="Authorization", Present=True),
        denying("/sent", Name="Cookie", Contains="private="),
        denying("/sent", Name=":path", Contains="%25&key="),
        {"Action": "allow", "HTTP": {"PathPrefix": "/"}, "JWT": LOGIN},
    ]
    yield from sidecar(request.param, tmp_path_factory, [provider], permissions)


def sidecar(
    kind: str, tmp_path_factory: pytest.TempPathFactory, providers: list[Any], permissions: list[Any]
) -> Iterator[Get]:
    """Yield a function that sends headers through a sidecar.

    It returns the status, and the headers that the app or else the client got.
    """
    need_envoy()
    home, (port,) = tmp_path_factory.mktemp("jwt"), free_ports(1)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE

    def send(method: str = "GET", path: str = "/", **headers: str) -> tuple[int, dict[str, str]]:
        with contextlib.closing(http.client.HTTPSConnection("127.0.0.1", port, context=tls)) as connection:
            try:
                connection.request(method, path, headers=headers)
                response = connection.getresponse()
            except OSError:
                return 0, {}
            if response.status == 200 and method != "HEAD":
                received = json.load(response)
                return 200, received["headers"] | {":path": received["path"]}
            return response.status, {name.lower(): value for name, value in response.getheaders()}

    with serving_http(Mirror) as app, dev_agent(home) as agent:
        api = Api(agent)
        api.put("/v1/config", {"Kind": "service-defaults", "Name": "site", "Protocol": "http"})
        for provider in providers:
            api.put("/v1/config", provider)
        sources = [{"Name": "web", "Permissions": permissions}]
        api.put("/v1/config", {"Kind": "service-intentions", "Name": "site", "Sources": sources})
        service = {"Name": "site", "Port": app, "Connect": {"SidecarService": {"Port": port}}}
        api.put("/v1/agent/service/register", service)
        leaf = api.get("/v1/agent/connect/ca/leaf/web").json()
        (home / "web.pem").write_text(leaf["CertPEM"] + leaf["PrivateKeyPEM"])
        tls.load_cert_chain(home / "web.pem")
        command = (*LICTOR, "connect", kind, "-http-addr", agent, "-sidecar-for", "site")
        with running(*command, log=home / "sidecar.out"):
            wait_until(lambda: send(authorization=f"Bearer {token()}")[0] == 200)
            yield send


def test_claims_become_the_same_headers(get: Get) -> None:
    signed = token(**{name: value for name, (value, _) in CLAIMS.items()})
    _, headers = get(authorization=f"Bearer {signed}", **{f"x-claim-{len(CLAIMS) - 1}": "forged"})
    found = {name: headers.get(f"x-claim-{number}") for number, name in enumerate(CLAIMS)}
    assert found == {name: header for name, (_, header) in CLAIMS.items()}
    assert headers["x-nested"] == "true"


def test_audiences_ignore_the_scheme_and_a_trailing_slash(get: Get) -> None:
    accepted = ("site.example", "https://site.example/", "http://site.example", ["other", "site.example/"])
    for audience in (*accepted, "https://site.example//", "ftp://site.example", "https://site.example/a"):
        status, _ = get(authorization=f"Bearer {token(aud=audience)}")
        assert status == (200 if audience in accepted else 401), audience


def test_the_scheme_ignores_case(get: Get) -> None:
    for scheme in ("bearer", "BEARER"):
        status, headers = get(authorization=f"{scheme} {token()}")
        assert (status, headers.get("authorization")) == (200, None)


def test_a_cookie_is_forwarded_unless_that_is_turned_off(get: Get) -> None:
    signed = token()
    assert get(cookie=f"a=b; session={signed}")[1]["cookie"] == f"a=b; session={signed}"
    assert get(cookie=f"a=b; private={signed}; c=d")[1]["cookie"] == "a=b; c=d"
    status, headers = get(cookie=f"private={signed}")
    assert (status, headers.get("cookie")) == (200, None)


def test_a_rejection_has_a_challenge(get: Get) -> None:
    assert get()[1]["www-authenticate"] == "Bearer"
    status, headers = get(authorization=f"Bearer {token(exp=1)}")
    assert status == 401
    assert headers["www-authenticate"].startswith('Bearer error="invalid_token"')


def test_a_denial_that_no_token_could_lift_has_no_challenge(get: Get) -> None:
    for method, path in (("GET", "/closed"), ("DELETE", "/")):
        for sent in ({}, {"authorization": f"Bearer {token(exp=1)}"}, {"authorization": f"Bearer {token()}"}):
            status, headers = get(method, path, **sent)
            assert (status, headers.get("www-authenticate")) == (403, None), (method, path, sent)


def test_head_needs_the_jwt_of_get_unless_an_earlier_permission_allows_it(get: Get) -> None:
    served, _ = get("HEAD", "/app")
    assert served not in (0, 401, 403)
    assert get("HEAD", "/app/admin")[0] == get("HEAD", "/app/admin;v=1/users")[0] == 401
    assert get("POST", "/app/admin", **{"X-HTTP-Method": "head"})[0] == 401
    assert get("HEAD", "/app/admin", authorization=f"Bearer {token()}")[0] == served
    assert get("HEAD", "/app/admin/ready")[0] == get("HEAD", "/app/admin/open")[0] == served
    assert get("HEAD", "/app/admin/health")[0] == 401, "a later permission is no exception"


def test_every_provider_verifies_a_jwt_before_it_is_removed(get_with_two_providers: Get) -> None:
    get = get_with_two_providers
    for path in ("/a", "/b"):
        status, headers = get(path=path, authorization=f"Bearer {token()}")
        assert (status, headers.get("authorization")) == (200, None)
        status, headers = get(path=f"{path}?x=1&access_token={token()}&y=2")
        assert (status, headers.get(":path")) == (200, f"{path}?x=1&y=2")
        assert get(path=path, authorization=f"Bearer {token(exp=1)}")[0] == 401


def test_permissions_see_claims_the_callers_identity_and_the_token(get_with_denials: Get) -> None:
    def status(path: str, *groups: str, **headers: str) -> int:
        return get_with_denials(path=path, authorization=f"Bearer {token(groups=groups)}", **headers)[0]

    assert (status("/claim", "staff", "guest"), status("/claim", "staff")) == (403, 200)
    assert (status("/unless", "guest"), status("/unless", "staff")) == (403, 200)
    assert status("/unless", **{"x-claim-1": "staff"}) == 403
    assert status("/caller") == 403
    assert status("/forged", **{"x-forwarded-client-cert": "URI=spiffe://x/svc/ops"}) == 403
    assert status("/sent") == 403
    assert get_with_denials(path="/sent", cookie=f"a=\xff; private={token()}")[0] == 403
    assert get_with_denials(path=f"/sent?a=%25&key={token()}")[0] == 403
    assert get_with_denials(path=f"/sent?key={token()}")[0] == 200
