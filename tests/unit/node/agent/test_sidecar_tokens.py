"""When a sidecar's ACL token becomes invalid, this is reported and the sidecar rejects incoming calls."""

import datetime
import json
import time
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from node.api.http.requests.context import CONTEXT
from node.backend.acl.access_control import AccessControl
from node.backend.acl.agent_tokens import AgentTokens
from node.backend.acl.tokens import TokenResolver, hash_secret
from node.errors import NoLeader, Refused
from raftstate.model.rows.acl import Token
from raftstate.state import commands
from tests.support.api.acl import ROOT, ask, guarded, token_with
from tests.support.api.http_api import Node, serving
from tests.support.promises import eventually

RULES = 'service_prefix "web" { policy = "write" }'
SIDECAR = {
    "Name": "web-sidecar-proxy", "Kind": "connect-proxy", "Port": 21000,
    "Proxy": {"DestinationServiceName": "web", "DestinationServiceID": "web"},
}  # fmt: skip
CHECK = "service:web-sidecar-proxy:acl-token"


async def opened(node: Node, secret: str) -> aiohttp.ClientResponse:
    assert (await ask(node, "PUT", "/v1/agent/service/register", ROOT, json={"Name": "web", "Port": 80}))[0] == 200
    headers = {"X-Consul-Token": secret} if secret else {}
    stream = await node.stream("/v1/agent/connect/proxy/web-sidecar-proxy/stream", SIDECAR, 200, **headers)
    assert "Leaf" in json.loads(await stream.content.readline())
    return stream


async def last_line(stream: aiohttp.ClientResponse) -> dict[str, Any]:
    while "TokenError" not in (line := json.loads(await stream.content.readline())):
        pass
    return dict(line)


def row_of(node: Node, secret: str) -> Token:
    return node.backend.machine.store.tokens.by_secret_hash[hash_secret(secret)]


def access_of(node: Node) -> AccessControl:
    access = node.runner.app[CONTEXT].access
    assert access is not None
    return access


@pytest.mark.parametrize("why", ["was deleted", "has expired", "no longer has the required permissions"])
async def test_a_token_error_is_reported_until_the_sidecar_has_a_valid_one(tmp_path: Path, why: str) -> None:
    now = [time.time()]
    # The backend files the agent's reports under its own name, which must be that of the node in the catalog.
    async with guarded(tmp_path, clock=lambda: now[0], node="local") as node:
        ends = datetime.datetime.now(datetime.UTC) + datetime.timedelta(hours=1)
        secret = await token_with(node.backend, RULES, expiration_time=ends.isoformat())
        stream, token = await opened(node, secret), row_of(node, secret)
        if why == "was deleted":
            await node.backend.apply(commands.DeleteToken(token.accessor_id))
        else:
            now[0] += 7200 if why == "has expired" else 0
            await node.backend.apply(commands.DeletePolicy(token.policies[0]))
        named = f"its ACL token (accessor ID {token.accessor_id}) {why}"
        line = await last_line(stream)
        assert (line["Registered"], line["TokenError"]) == (False, named)
        await eventually(lambda: not len(node.agent.streams) and not node.agent.sync.pending)
        for path in ("/v1/health/checks/web-sidecar-proxy", "/v1/mesh/status"):
            text = (await ask(node, "GET", path, ROOT))[1]
            assert named in text
            assert secret not in text
            assert "proxy-locked-out" not in text, "the catalog has the check, so one finding is enough"
        await opened(node, await token_with(node.backend, RULES))
        assert node.agent.local.health("web-sidecar-proxy")[0] == "passing"


async def test_the_agents_default_token_can_be_rotated_and_its_deletion_is_reported(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        access = access_of(node)
        old, new = [await token_with(node.backend, RULES) for _ in range(2)]
        access.agent_tokens.set("default", old)
        stream = await opened(node, "")
        access.agent_tokens.set("default", new)
        assert await access.own_tokens_warning() == ""
        accessor = row_of(node, new).accessor_id
        await node.backend.apply(commands.DeleteToken(row_of(node, old).accessor_id))
        await eventually(lambda: node.agent.sidecar_tokens.saved_grants(hash_secret(new)))
        await node.backend.apply(commands.DeleteToken(accessor))
        named = f"the agent's default ACL token (accessor ID {accessor}) was deleted"
        assert (await last_line(stream))["TokenError"] == named
        warning = await access.own_tokens_warning()
        assert named in warning
        assert "lictor acl set-agent-token default" in warning


@pytest.mark.parametrize("rules", [None, 'key "a" { policy = "read" }'])
async def test_a_default_token_that_is_cleared_or_narrowed_is_reported(tmp_path: Path, rules: str | None) -> None:
    async with guarded(tmp_path) as node:
        access_of(node).agent_tokens.set("default", await token_with(node.backend, RULES))
        stream = await opened(node, "")
        secret = await token_with(node.backend, rules) if rules else ""
        assert (await ask(node, "PUT", "/v1/agent/token/default", ROOT, json={"Token": secret}))[0] == 200
        error = (await last_line(stream))["TokenError"]
        assert (row_of(node, secret).accessor_id if secret else "it has no ACL token") in error
        assert node.agent.local.checks[CHECK].row.output == error


async def test_a_sidecar_without_a_token_is_suspended_when_the_default_policy_becomes_deny(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        access_of(node).tokens.set_default(allow=True)
        stream = await opened(node, "")
        await eventually(lambda: node.agent.sidecar_tokens.saved_grants(""))
        access_of(node).tokens.set_default(allow=False)
        node.agent.sidecar_tokens.recheck()
        assert "it has no ACL token" in (await last_line(stream))["TokenError"]


async def test_a_running_sidecar_that_may_not_reconnect_is_reported(tmp_path: Path) -> None:
    path = "/v1/agent/connect/proxy/web-sidecar-proxy/stream"
    async with guarded(tmp_path) as node:
        stream = await opened(node, ROOT)
        await node.stream(path, SIDECAR, 403)
        assert CHECK not in node.agent.local.checks  # the request is not from the connected sidecar
        stream.close()
        await eventually(lambda: not len(node.agent.streams))
        await node.stream(path, SIDECAR, 403, **{"X-Lictor-Starting": "1"})
        assert CHECK not in node.agent.local.checks  # that process exits with the error
        await node.stream(path, SIDECAR, 403)
        output = node.agent.local.checks[CHECK].row.output
        assert "it has no ACL token" in output
        assert "last intentions" in output
        await eventually(lambda: not node.agent.sync.pending)
        assert "no instance of web is healthy" in (await ask(node, "GET", "/v1/mesh/status", ROOT))[1]


async def test_a_restarted_agent_knows_only_the_tokens_of_its_sidecars_until_they_are_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def unreachable(*_: Any, **__: Any) -> Any:
        raise NoLeader

    async with guarded(tmp_path / "servers") as servers:
        backend = servers.backend
        secret, other = [await token_with(backend, RULES) for _ in range(2)]
        accessor = row_of(servers, secret).accessor_id
        async with serving(tmp_path, node="n2", backend=backend, access=access_of(servers)) as node:
            await opened(node, secret)

        def saved_grants(secret_hash):
            return node.agent.sidecar_tokens.saved_grants(secret_hash)

        access = AccessControl(TokenResolver(backend, saved_grants=saved_grants), AgentTokens())
        monkeypatch.setattr(backend, "query", unreachable)
        monkeypatch.setattr(backend, "query_now", lambda name, params: None)
        async with serving(tmp_path, node="n2", backend=backend, access=access) as node:
            assert (await ask(node, "GET", "/v1/agent/service/web", secret))[0] == 200
            status, _, headers = await ask(node, "GET", "/v1/agent/service/web", other)
            assert (status, headers["X-Lictor-Reason"]) == (403, "token-unverified")
            monkeypatch.undo()
            await backend.apply(commands.DeleteToken(accessor))
            assert accessor in (await eventually(lambda: node.agent.local.checks.get(CHECK))).row.output
            monkeypatch.setattr(backend, "query", unreachable)
            with pytest.raises(Refused):
                await access.principal(secret)
