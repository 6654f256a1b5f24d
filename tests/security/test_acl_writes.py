"""ACL writes over RPC: the server checks the token again."""

import asyncio
import datetime
import uuid
from pathlib import Path
from typing import Any

import pytest

from node.backend.acl.tokens import TokenResolver, hash_secret
from node.backend.interface import Contact
from node.backend.protocol.declarations import call_operator, decode_rpc
from node.backend.protocol.host_rpcs import ReleasePods
from node.backend.protocol.operator_rpcs import WriteAcl
from node.errors import BadRequest, Refused
from node.server.acl_management.acl_writes import RESET_FILE, AclCommand, AclWrites, encode_write, write_acl
from raftstate.acl import WRITE
from raftstate.model.rows.acl import MANAGEMENT_ID, Bootstrap, Policy, Role, Token
from raftstate.model.rows.auth_method import AuthMethod, BindingRule, MethodConfig
from raftstate.model.rows.catalog import Node
from raftstate.model.values.pods import BoundPod
from raftstate.state import commands as c
from tests.support.api.acl import token_with
from tests.support.api.http_api import SigningBackend, TestCa
from tests.support.nodes.cluster import cluster
from tests.support.promises import PATIENCE_S, eventually
from tests.support.trust.provider import Signer


async def _nothing(query: str, params: dict[str, Any]) -> Any:
    """What a state without rows answers."""


SECRET = "7d1f1f0e-4c0b-4f6a-9b9b-0f1f2f3f4f5f"
COMMANDS: list[AclCommand] = [
    c.UpsertToken(Token("t", hash_secret("x"), policies=(MANAGEMENT_ID,))),
    c.DeleteToken("t"),
    c.UpsertPolicy(Policy("p", "p")),
    c.DeletePolicy("p"),
    c.UpsertRole(Role("r", "r", policies=(MANAGEMENT_ID,))),
    c.DeleteRole("r"),
]


@pytest.mark.parametrize("command", COMMANDS, ids=lambda command: type(command).__name__)
async def test_each_write_needs_a_token_with_acl_write(tmp_path: Path, command: AclCommand) -> None:
    backend = SigningBackend(TestCa())
    rest = (backend.secrets, tmp_path, _nothing)
    writes = AclWrites(backend.apply, TokenResolver(backend, default_allow=False), *rest)
    reader = await token_with(backend, 'acl = "read" operator = "write"')
    writer = await token_with(backend, 'acl = "write"')
    before = backend.machine.digest()
    writes_by_default = AclWrites(
        backend.apply, TokenResolver(backend, default_allow=True), backend.secrets, tmp_path, _nothing
    )
    with pytest.raises(Refused):
        await writes_by_default.run(encode_write("", command, ""))
    for token in ("", "no-such-token", reader, hash_secret(writer)):
        with pytest.raises(Refused) as caught:
            await writes.run(encode_write(token, command, ""))
        assert caught.value.http_status == 403
    assert backend.machine.digest() == before
    assert (await writes.run(encode_write(writer, command, "")))["refusal"] is None
    await backend.close()


async def test_other_commands_are_refused_by_acl_write(tmp_path: Path) -> None:
    backend = SigningBackend(TestCa())
    writes = AclWrites(backend.apply, TokenResolver(backend, default_allow=True), backend.secrets, tmp_path, _nothing)
    for command in (c.KVSet("a"), c.RetireCARoot("r"), c.Unrevoke("service", "web")):
        with pytest.raises(BadRequest, match="not an ACL command"):
            await writes.run(encode_write("", command, ""))  # type: ignore[arg-type]
    for params in (
        {},
        {"token": 1, "command": b"", "request_id": ""},
        {"token": "", "command": "", "request_id": ""},
    ):
        with pytest.raises(BadRequest):
            await writes.run(decode_rpc(WriteAcl, params))
    await backend.close()


async def test_bootstrap_is_repeated_only_with_the_reset_file_of_the_server(tmp_path: Path) -> None:
    """What an agent says of the reset index counts for nothing: the file lies on the server's disk."""
    backend = SigningBackend(TestCa())
    writes = AclWrites(backend.apply, TokenResolver(backend), backend.secrets, tmp_path, _nothing)

    async def begin(reset_index: int = 0) -> bool:
        row = Token(str(uuid.uuid4()), hash_secret(str(uuid.uuid4())), policies=(MANAGEMENT_ID,))
        return bool((await writes.run(encode_write("", c.BootstrapACL(row, reset_index), "")))["value"])

    assert await begin()
    index = (await backend.query("acl.bootstrap")).decode(Bootstrap).modify_index
    assert not await begin(index)
    file = tmp_path / RESET_FILE
    for text in ("", "soon", str(index + 1)):
        file.write_text(text)
        assert not await begin()
    file.write_text(f"{index}\n")
    assert await begin()
    assert not file.exists(), "it is good for one time"
    assert not await begin()
    await backend.close()


@pytest.mark.slow
async def test_an_agent_writes_through_any_server_and_reads_what_it_wrote(tmp_path: Path) -> None:
    secret = tmp_path / "token"
    secret.write_text(SECRET)
    secret.chmod(0o600)
    extra = 'acl_enabled = true\nacl_token_file = "token"\n'
    async with cluster(tmp_path, clients=1, extra=extra) as made:
        leader = await made.leader()
        await eventually(lambda: leader.replica.machine.store.acl_bootstrap.rows)  # type: ignore[attr-defined]
        agent = made.clients["client-1"].backend
        tokens = TokenResolver(agent)
        assert (await tokens.resolve(SECRET)).authorizer.allows_everything, "the file's token is there from the start"
        follower = await made.follower()
        for number, backend in enumerate((agent, follower.backend, leader.backend)):
            mine = str(uuid.uuid4())
            row = Token(str(uuid.uuid4()), hash_secret(mine), policies=(MANAGEMENT_ID,))
            told = await call_operator(backend, encode_write(SECRET, c.UpsertToken(row), f"request-{number}"))
            assert (told["value"], told["refusal"]) == (True, None)
            again = await call_operator(backend, encode_write(SECRET, c.UpsertToken(row), f"request-{number}"))
            assert again["index"] == told["index"], "a write that is sent again happens once"
            assert (await tokens.resolve(mine)).authorizer.allows_everything
            with pytest.raises(Refused, match=r"acl:write|ACL not found"):
                await call_operator(backend, encode_write("wrong", c.DeleteToken(row.accessor_id), ""))
            await call_operator(backend, encode_write(mine, c.DeleteToken(row.accessor_id), ""))
            assert await asyncio.wait_for(_until_refused(tokens, mine), PATIENCE_S) == "ACL not found"
        (initial,) = leader.replica.machine.store.tokens.rows
        for backend in (agent, follower.backend, leader.backend):
            with pytest.raises(BadRequest, match="in the configuration of server-1, server-2, server-3"):
                await call_operator(backend, encode_write(SECRET, c.DeleteToken(initial), ""))
        for command in (c.UpsertToken(row), c.DeleteToken(initial)):
            (await leader.backend.apply(command)).unwrap()
        await eventually(lambda: tokens.resolve(mine), ignoring=(Refused,))
        for backend in (agent, follower.backend, leader.backend):
            with pytest.raises(BadRequest, match="no other management token would remain"):
                await call_operator(backend, encode_write(mine, c.DeleteToken(row.accessor_id), ""))


@pytest.mark.slow
async def test_an_agent_handles_login_and_logout_through_any_server(tmp_path: Path) -> None:
    secret = tmp_path / "token"
    secret.write_text(SECRET)
    secret.chmod(0o600)
    signer = Signer()
    config = MethodConfig(jwt_validation_pub_keys=(signer.pem(),))
    async with cluster(tmp_path, clients=1, extra='acl_enabled = true\nacl_token_file = "token"\n') as made:
        leader = await made.leader()
        await eventually(lambda: leader.replica.machine.store.acl_bootstrap.rows)  # type: ignore[attr-defined]
        agent = made.clients["client-1"].backend
        for wrong in (AuthMethod("ci", "jwt"), AuthMethod("ci", "ldap", config)):
            with pytest.raises(BadRequest, match="Invalid Auth Method"):
                await write_acl(agent, SECRET, c.UpsertAuthMethod(wrong))
        assert await write_acl(agent, SECRET, c.UpsertAuthMethod(AuthMethod("ci", "jwt", config)))
        assert await write_acl(agent, SECRET, c.UpsertBindingRule(BindingRule("b", "ci", "service", "web")))
        with pytest.raises(Refused, match="servers"):
            await agent.apply(c.UpsertAuthMethod(AuthMethod("own", "jwt", config)))
        for backend in (agent, (await made.follower()).backend, leader.backend):
            shown = {"method": "ci", "bearer_token": signer.token(), "meta": {}}
            given = await backend.operator("acl.login", shown)
            bearer = await TokenResolver(agent).resolve(given["secret"])
            assert bearer.accessor_id == given["accessor_id"]
            assert bearer.authorizer.allows("service", "web", WRITE)
            assert await backend.operator("acl.logout", {"token": given["secret"]}) is True
            assert await asyncio.wait_for(_until_refused(TokenResolver(agent), given["secret"]), PATIENCE_S)
            with pytest.raises(Refused, match="not signed by a known key") as caught:
                await backend.operator("acl.login", shown | {"bearer_token": Signer().token()})
            assert caught.value.http_status == 403


async def _until_refused(tokens: TokenResolver, secret: str) -> str:
    while True:
        try:
            await tokens.resolve(secret)
        except Refused as error:
            return str(error)
        await asyncio.sleep(0.01)


async def test_the_leader_deletes_tokens_that_have_expired(tmp_path: Path) -> None:
    async with cluster(tmp_path, servers=1, extra="acl_enabled = true\n") as made:
        leader = await made.leader()
        now = datetime.datetime.now(datetime.UTC)
        for name, offset_s in (("past", -1), ("future", 3600), ("never", None)):
            ends = "" if offset_s is None else (now + datetime.timedelta(seconds=offset_s)).isoformat()
            await leader.backend.apply(c.UpsertToken(Token(name, hash_secret(name), expiration_time=ends)))
        await leader.duties._delete_ended_tokens(datetime.datetime.now(datetime.UTC))
        rows = leader.replica.machine.store.tokens.rows  # type: ignore[attr-defined]
        await eventually(lambda: set(rows) == {"future", "never"})


async def test_a_pods_token_is_deleted_only_by_its_own_agent_or_with_its_node(tmp_path: Path) -> None:
    async with cluster(tmp_path, servers=1, clients=1, extra="acl_enabled = true\n") as made:
        leader = await made.leader()
        store = leader.replica.machine.store  # type: ignore[attr-defined]
        for uid, node in (("own", "client-1"), ("kept", "client-1"), ("other", "n2"), ("orphan", "removed")):
            await leader.backend.apply(c.UpsertToken(Token(uid, hash_secret(uid), pod=BoundPod(uid, node))))
        request = ReleasePods(("own", "other"), node="n2")
        assert await call_operator(made.clients["client-1"].backend, request) == ["kept"]
        for node in ("client-1", "n2"):
            await leader.backend.apply(c.RegisterNode(Node(node, "192.0.2.1")))
        await leader.duties._delete_ended_tokens(datetime.datetime.now(datetime.UTC))
        await eventually(lambda: set(store.tokens.rows) == {"kept", "other"})


async def test_a_down_policy_of_deny_rejects_cached_tokens(monkeypatch: pytest.MonkeyPatch) -> None:
    backend = SigningBackend(TestCa())
    tokens, secret = TokenResolver(backend), await token_with(backend, 'acl = "write"')
    monkeypatch.setattr(backend, "contact", lambda: Contact(False, 31_000))
    for after_s in (0.0, 60.0):
        tokens.deny_offline_after_s = after_s
        await tokens.resolve(secret)
    tokens.deny_offline_after_s = 30.0
    assert tokens.resolve_nowait(hash_secret(secret)) is None
    with pytest.raises(Refused, match="no server responds"):
        await tokens.resolve(secret)
    await backend.close()
