"""Which ``Destination`` keeps a caller of a wildcard from a host."""

from typing import Any

import pytest
from msgspec.structs import replace

from proxy.authz.wildcard_hosts import WildcardHosts
from raftstate.model.proxy.external import ExternalEndpoint, ExternalService
from raftstate.model.rows.intention import AUDIT, HTTPMatch, Intention, Permission, with_jwt
from raftstate.model.rows.jwt import JwtRequirement, ProviderRef
from raftstate.model.values.identity import Identity

HOST = "a.admin.example.com"


def service(name: str, host: str, action: str = "", *, port: int = 443, **fields: Any) -> ExternalService:
    intentions = (Intention("web", name, action=action),) if action else ()
    fields = {"intentions": intentions, "has_destination": True, **fields}
    return ExternalService(name, endpoints=(ExternalEndpoint(host, port),), **fields)


SOME_REQUESTS = Intention("web", "own", permissions=(Permission("allow", HTTPMatch(path_prefix="/")),))
WITH_JWT = with_jwt(Intention("web", "own", action="allow"), JwtRequirement((ProviderRef("login"),)))


@pytest.mark.parametrize(
    ("linked", "unlinked", "owner"),
    [
        ([], [], ""),
        ([service("own", HOST, "allow")], [], ""),
        ([service("own", HOST, "deny")], [], "own"),
        ([service("own", HOST)], [], "own"),
        ([], [service("own", HOST, "deny")], "own"),
        ([], [service("own", HOST, "allow")], ""),
        ([service("own", HOST, "deny", mode=AUDIT)], [], ""),
        ([service("own", HOST, intentions=(SOME_REQUESTS,))], [], "own"),
        ([service("own", HOST, intentions=(WITH_JWT,))], [], "own"),
        ([service("own", HOST, "deny", port=5432)], [], ""),
        ([service("narrower", "*.admin.example.com", "deny")], [], "narrower"),
        ([service("same", "*.example.com", "deny"), service("wider", "*.com", "deny")], [], ""),
        ([service("own", HOST, "deny"), service("other", HOST, "allow")], [], ""),
        ([service("own", HOST, "deny")], [service("claimed", HOST, "allow")], "own"),
        ([service("narrower", "*.admin.example.com", "deny")], [service("claimed", HOST, "allow")], "narrower"),
    ],
)
def test_the_owner_that_denies(linked: list[ExternalService], unlinked: list[ExternalService], owner: str) -> None:
    owners = tuple(item.as_owner() for item in unlinked)
    sites = replace(service("sites", "*.example.com", "allow"), unlinked_owners=owners)
    hosts = WildcardHosts([sites, *linked], default_allow=False)
    assert hosts.denying_owner("sites", Identity("web"), ExternalEndpoint(HOST, 443)) == owner


def test_the_default_policy_applies_to_the_owner() -> None:
    hosts = WildcardHosts([service("sites", "*.example.com"), service("own", HOST)], default_allow=True)
    assert hosts.denying_owner("sites", Identity("web"), ExternalEndpoint(HOST, 443)) == ""
