"""Hosts that run the previous release can read the settings that a current server sends when they join."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from node.backend.rpc.join import join
from node.security.tls.join_tokens import parse_token
from tests.support.nodes.federation import federation
from tests.support.nodes.released import V0_3, V0_4, Release, command, released

pytestmark = pytest.mark.slow

JOIN = """
import asyncio, pathlib, sys
from node.rpc.join import join_cluster
from node.tls import join_tokens
port, token, directory = int(sys.argv[1]), join_tokens.parse_token(sys.argv[2]), pathlib.Path(sys.argv[3])
ports = {"rpc_port": 1, "http_port": 2} if token.role == "server" else {}
asyncio.run(join_cluster(("127.0.0.1", port), token, directory.name, directory, ports))
"""


@pytest.mark.parametrize("release", [V0_3, V0_4], ids=lambda release: release.commit)
async def test_a_host_of_an_earlier_release_gets_only_settings_that_it_knows(
    release: Release, tmp_path: Path
) -> None:
    tree = released(release)
    settings = {"dc1": 'primary_datacenter = "dc1"\nacl_key_list_policy = true'}
    async with federation(tmp_path / "federation", datacenters=1, settings=settings) as fed:
        server = await fed["dc1"].leader()
        for role in ("client", "server"):
            token = (await server.backend.operator("join.token", {"role": role}))["Token"]
            (directory := tmp_path / f"old-{role}").mkdir()
            arguments = command(tree, "-c", JOIN, str(server.node.rpc_port), token, str(directory))
            process = await asyncio.create_subprocess_exec(*arguments, stderr=asyncio.subprocess.PIPE)
            _, errors = await process.communicate()
            assert process.returncode == 0, errors.decode()
        current = await join(("127.0.0.1", server.node.rpc_port), parse_token(token), "new-server")
        assert "primary_datacenter" in current.reply.settings
        assert "acl_key_list_policy" in current.reply.settings
        token = (await server.backend.operator("join.token", {"role": "client"}))["Token"]
        client = await join(("127.0.0.1", server.node.rpc_port), parse_token(token), "new-client")
        assert "acl_key_list_policy" not in client.reply.settings  # it would outlast the servers' setting
