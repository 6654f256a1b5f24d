"""Only root, with the host's token and on the host's socket, operates the agent."""

import os
import struct
from itertools import product
from types import SimpleNamespace

import pytest

from node.api.http.acl import host_operator as operators
from node.backend.acl.access_control import AccessControl
from node.backend.acl.agent_tokens import AgentTokens
from node.backend.acl.tokens import TokenResolver, hash_secret
from node.errors import Refused
from raftstate.acl import WRITE
from tests.support.api.dns import LostServers


def is_operator(*, uid: int = 0, secret: str = "host", on_socket: bool = True, remote: bool = False) -> bool:
    options = SimpleNamespace(host_token_hash=hash_secret("host"))
    ctx = SimpleNamespace(is_on_host_socket=lambda _: on_socket, is_remote=remote, options=options)
    connection = SimpleNamespace(getsockopt=lambda *_: struct.pack("iII", 0, uid, 0))
    return operators.is_host_operator(ctx, SimpleNamespace(get_extra_info=lambda _: connection), secret)


def test_every_condition_is_needed() -> None:
    assert is_operator()
    for change in (
        {"uid": os.geteuid() + 1},
        {"secret": "other"},
        {"secret": ""},
        {"on_socket": False},
        {"remote": True},
    ):
        assert not is_operator(**change), change


@pytest.mark.parametrize(("runs_as", "expected"), [(1000, {0, 1000}), (999, {0})])
def test_the_packages_own_user_is_no_operator(runs_as: int, expected: set, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(operators, "os", SimpleNamespace(geteuid=lambda: runs_as))
    monkeypatch.setattr(operators, "pwd", SimpleNamespace(getpwnam=lambda _: SimpleNamespace(pw_uid=999)))
    assert operators._operator_uids.__wrapped__() == expected


async def test_an_outage_leaves_the_operator_its_own_host_but_a_deleted_token_does_not() -> None:
    servers = LostServers()
    control = AccessControl(TokenResolver(servers), AgentTokens())
    with pytest.raises(Refused, match="ACL not found"):
        await operators.host_operator(control, "host", "own")
    servers.stop()
    principal = await operators.host_operator(control, "host", "own")
    assert principal.operates_host
    for resource, node in product(("agent", "node"), ("own", "other")):
        assert principal.authorizer.allows(resource, node, WRITE) == (node == "own")
