"""``lictor apply`` and ``lictor export`` through an agent of a cluster with access control."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from cli.main import main
from node.backend.acl.access_control import AccessControl
from node.backend.acl.agent_tokens import AgentTokens
from node.backend.acl.tokens import TokenResolver
from node.errors import Refused
from node.server.acl_management.batch_writes import write_batch
from raftstate.model.rows.acl import Policy
from raftstate.state import commands as c
from tests.support.api.acl import ROOT, ask, guarded, token_with
from tests.support.api.http_api import Node, serving
from tests.support.nodes.cluster import cluster
from tests.support.state.entry_files import HCL

ALL = (
    'acl = "write" mesh = "write" operator = "write" key_prefix "" { policy = "write" } '
    'service_prefix "" { policy = "write" intentions = "write" }'
)


@asynccontextmanager
async def _agent(directory: Path) -> AsyncIterator[tuple[Node, str]]:
    """Run a server and an agent; yield the agent's API and the secret of a token that may write all."""
    async with cluster(directory, servers=1, clients=1, extra="acl_enabled = true\n") as made:
        leader, backend = await made.leader(), made.clients["client-1"].backend
        secret = await token_with(leader.backend, ALL)  # type: ignore[arg-type]  # it writes, and no more
        access = AccessControl(TokenResolver(backend), AgentTokens(directory / "acl-tokens.json"))
        async with serving(directory / "api", backend=backend, access=access, node="client-1") as node:  # type: ignore[arg-type]
            yield node, secret


class Shell:
    """Types commands against one API."""

    def __init__(self, node: Node, token: str, capsys: pytest.CaptureFixture[str]) -> None:
        self._flags = ["-http-addr", node.url, "-token", token]
        self._capsys = capsys

    async def type(self, *words: str) -> tuple[int, str]:
        """Run a command; return its exit code and what it printed."""
        code = await asyncio.to_thread(main, [*words, *self._flags])
        printed = self._capsys.readouterr()
        return code, printed.out + printed.err


async def test_apply_is_idempotent_and_an_export_reproduces_the_state_elsewhere(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    mesh, copy = tmp_path / "mesh.hcl", tmp_path / "copy.yaml"
    mesh.write_text(HCL)
    async with _agent(tmp_path / "first") as (node, secret):
        shell = Shell(node, secret, capsys)
        code, text = await shell.type("apply", "-f", str(mesh), "--dry-run", "-detailed-exitcode")
        assert (code, "7 to add, 0 to change, 0 to delete." in text) == (2, True), text
        code, text = await shell.type("apply", "-f", str(mesh))
        output, notes = text.split("Warning: ")  # the shell appends standard error
        assert ("db has no instance 'db-1'" in notes, "To undo it: " in notes) == (True, True), text
        assert (code, output.splitlines()[-1]) == (0, "Applied."), text
        code, text = await shell.type("apply", "-f", str(mesh))
        assert (code, text.split("Warning: ")[0]) == (0, "Nothing to do: the cluster matches the files.\n")

        code, text = await shell.type("export", "-o", str(copy))
        assert code == 0, text
        assert (await shell.type("apply", "-f", str(copy), "--prune"))[1].startswith("Nothing to do")
        code, exported = await shell.type("export", "-format", "json")

        # One bad row among good ones: none is written.
        mesh.write_text('KV { "app/more" = "1" }\nRoles { Name = "ops" Policies = ["missing"] }')
        code, text = await shell.type("apply", "-f", str(mesh))
        assert (code, 'No such ACL policy with name "missing"' in text) == (1, True), text
        assert (await shell.type("export", "-format", "json"))[1] == exported

        mesh.write_text('KV { "app/timeout" = "5s" }')
        code, text = await shell.type("apply", "-f", str(mesh), "--prune")
        output, _ = text.split("To undo it: ")
        assert output.splitlines() == [
            "~ key app/timeout",
            '    Value: "12:30" -> "5s"',
            "- key app/bytes",
            "0 to add, 1 to change, 1 to delete.",
            "Applied.",
        ]

    async with guarded(tmp_path / "second") as node:
        shell = Shell(node, ROOT, capsys)
        assert (await shell.type("apply", "-f", str(copy)))[0] == 0
        assert (await shell.type("export", "-format", "json"))[1] == exported
        sources: list[Any] = json.loads(exported)["Intentions"]
        assert {row["Source"] for row in sources} == {"web"}


async def test_the_server_itself_checks_the_token_of_a_batch(tmp_path: Path) -> None:
    async with _agent(tmp_path) as (node, _):
        body = [{"Policy": {"Name": "p", "Rules": 'operator = "write"'}}, {"KV": {"Key": "a", "Value": ""}}]
        status, text, _ = await ask(node, "PUT", "/v1/batch", json=body)
        assert (status, text[:17]) == (403, "Permission denied")
        backend = node.backend
        for command in (c.UpsertPolicy(Policy("p", "p")), c.KVSet("a")):
            with pytest.raises(Refused, match="Permission denied"):
                await write_batch(backend, "", c.Batch((c.BatchChange(command),)))
            with pytest.raises(Refused, match="is for servers"):
                await backend.apply(c.Batch((c.BatchChange(command),)))
