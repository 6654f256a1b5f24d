"""A host gets a service's token only with its own proof, and only while both are as they were issued."""

from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from node.backend.acl.tokens import hash_secret
from node.backend.protocol.host_rpcs import GetServiceToken
from node.host.host_tokens import DNS, service_token
from node.server.hosts.service_tokens import find_service_token
from raftstate.model.rows.acl import MANAGEMENT_ID, ServiceIdentity, Token
from raftstate.model.rows.hosts import HOST_ID_BYTES, accessor_id_for, token_description
from raftstate.state import commands as c
from tests.support.state.log import Log

HOST_IDS = {"n1": "01" * HOST_ID_BYTES, "n2": "02" * HOST_ID_BYTES}


def token(node: str, name: str, **fields: Any) -> Token:
    """Its secret is ``NODE NAME``."""
    secret = f"{node} {name}"
    accessor_id = accessor_id_for(HOST_IDS[node], name.encode()[-8:].ljust(8))
    description = token_description(node, name)
    return Token(accessor_id, hash_secret(secret), description=description, sealed_secret=secret.encode(), **fields)


def for_service(node: str, service: str) -> Token:
    return token(node, service_token(service), service_identities=(ServiceIdentity(service),))


WEB = for_service("n1", "web")


@pytest.mark.parametrize(
    ("change", "proof", "service", "secret"),
    [
        (None, f"n1 {DNS}", "web", "n1 service/web"),
        pytest.param(None, f"n1 {DNS}", "db", "", id="another host's service"),
        pytest.param(None, f"n2 {DNS}", "db", "", id="another host's proof"),
        pytest.param(None, "n1 service/web", "web", "", id="a service's token as proof"),
        pytest.param(c.DeleteToken(token("n1", DNS).accessor_id), f"n1 {DNS}", "web", "", id="a deleted proof"),
        pytest.param(c.DeleteToken(WEB.accessor_id), f"n1 {DNS}", "web", "", id="a deleted token"),
        pytest.param(c.UpsertToken(replace(WEB, policies=(MANAGEMENT_ID,))), f"n1 {DNS}", "web", "", id="widened"),
    ],
)
async def test_who_gets_a_services_token(change: c.Command | None, proof: str, service: str, secret: str) -> None:
    log = Log()
    for node, host_id in HOST_IDS.items():
        log.do(c.RecordHost(host_id, node))
    for row in (token("n1", DNS), token("n2", DNS), WEB, for_service("n2", "db")):
        log.do(c.UpsertToken(row))
    if change is not None:
        log.do(change)
    nodes = SimpleNamespace(store=log.machine.store)
    secrets = SimpleNamespace(decrypt=lambda name, sealed: sealed.decode())
    request = GetServiceToken(service=service, host_secret=proof, node="n1")
    assert await find_service_token(nodes, secrets, request) == {"SecretID": secret}
