"""A service or check that a token may not read is treated as unknown, and each run of a request is checked anew."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from node.agent.registrations import NotRegistered
from node.api.http.acl.enforcement import Bearer, authorize, authorize_again
from node.api.http.acl.filtered_context import FilteredLocalState
from node.api.http.acl.registration_permissions import (
    CHECK_WRITE,
    SERVICE_WRITE,
    check_permissions,
    registration_permissions,
)
from node.api.http.requests.permit import COMMAND_AUTHORIZED, DENIAL, PRINCIPAL, require_permissions
from node.api.http.writes.write_permissions import authorize_command
from node.backend.acl.permissions import Permission
from node.backend.acl.reading import Reader
from node.backend.acl.tokens import Principal, principal_of
from node.config.definitions.services_and_checks import CheckDefinition, ServiceDefinition
from node.errors import Refused
from raftstate.acl import DENY, READ, WRITE
from raftstate.acl.rules import access_keyword
from raftstate.model.rows.acl import Grants
from raftstate.state import commands as c


def reading(service: str) -> Principal:
    return principal_of(Grants("id", rules=(f'service "{service}" {{ policy = "read" }}',) if service else ()), DENY)


class Request(dict):
    def __init__(self, service: str, id: str = "") -> None:
        super().__init__({PRINCIPAL: reading(service)})
        self.match_info = {"id": id}


def agent_with_web() -> Mock:
    items = {"one": SimpleNamespace(row=SimpleNamespace(service="web", service_name="web"))}
    agent = Mock(local=SimpleNamespace(services=items, checks=items, gateway_of=lambda row: None))
    agent.streams.leaving = lambda: [SimpleNamespace(id="leaving", service="web")]
    return agent


@pytest.mark.parametrize(("access", "id"), [(SERVICE_WRITE, "one"), (SERVICE_WRITE, "leaving"), (CHECK_WRITE, "one")])
def test_a_hidden_id_is_reported_as_unknown_and_recorded_as_denied(access: Any, id: str) -> None:
    ctx = SimpleNamespace(agent=agent_with_web())
    assert access.permissions(ctx, Request("web", id)) == (Permission("service", WRITE, "web"),)
    assert access.permissions(ctx, Request("db", "unknown")) == ()
    with pytest.raises(Refused, match="service:read"):
        access.permissions(ctx, Request("", id))
    hidden = Request("db", id)
    with pytest.raises(NotRegistered):
        access.permissions(ctx, hidden)
    assert DENIAL in hidden


@pytest.mark.parametrize(("service", "visible"), [("web", ["one"]), ("db", [])])
def test_a_hidden_service_is_neither_listed_nor_counted_nor_found(service: str, visible: list[str]) -> None:
    services = FilteredLocalState(agent_with_web().local, Reader(reading(service), AsyncMock())).services
    assert (list(services), len(services), "one" in services) == (visible, len(visible), bool(visible))


async def test_a_permission_is_checked_again_after_a_wait_and_forgotten_for_a_second_run() -> None:
    request = Request("web")
    require_permissions(request, Permission("service", READ, "web"))
    bearer = Bearer(
        Mock(), "", Reader(reading("web"), AsyncMock(side_effect=map(reading, ("web", "db")))), may_wait=True
    )
    await authorize_again(bearer, request)
    with pytest.raises(Refused, match="service:read"):
        await authorize_again(bearer, request)
    request[COMMAND_AUTHORIZED] = True
    authorize(Mock(), Mock(), request, None)
    assert request == {}
    with pytest.raises(Refused, match="open endpoint"):
        await authorize_command(Mock(), request, c.KVDelete("key"))


def words(permissions: list[Permission]) -> str:
    return " ".join(f"{item.resource}:{item.name}:{access_keyword(item.access)}" for item in permissions)


def test_a_check_needs_its_owner_the_owner_of_the_check_that_it_replaces_and_its_target() -> None:
    agent = agent_with_web()
    agent.options.node = "own"
    assert words(check_permissions(agent, CheckDefinition(service_id="one"))) == "service:web:write"
    for check, further in (
        (CheckDefinition(check_id="new", name="one", ttl=1), ""),
        (CheckDefinition(check_id="one", ttl=1), " service:web:write"),
        (CheckDefinition(alias_service="one"), " service:web:read"),
        (CheckDefinition(alias_service="one", alias_node="own"), " service:web:read"),
        (CheckDefinition(alias_service="one", alias_node="other"), " node:other:read service:one:read"),
    ):
        assert words(check_permissions(agent, check)) == "node:own:write" + further
        assert (
            words(registration_permissions(agent, ServiceDefinition("db", check=check)))
            == "service:db:write" + further
        )


@pytest.mark.parametrize(
    ("kind", "further"), [("ingress-gateway", ""), ("mesh-gateway", " service::read node::read")]
)
def test_a_gateways_proxy_needs_the_permissions_of_the_gateway(kind: str, further: str) -> None:
    agent = agent_with_web()
    agent.local.gateway_of = lambda _: Mock(row=Mock(kind=kind, service="edge"))
    assert words(registration_permissions(agent, ServiceDefinition("edge-proxy"))) == "service:edge:write" + further
