"""Clusters that were bootstrapped with the same ``encrypt`` key have the same cluster key, unless given their own."""

import shutil
import time
from pathlib import Path

import pytest

from cli.api.client import Api
from node.backend.protocol.operator_rpcs import JoinWan
from node.backend.rpc.join import join
from node.errors import PkiError, Refused
from node.security.tls.certificates import create_cluster_key, create_node_ca
from node.security.tls.join_tokens import create_token, parse_token
from raftstate.state.levels import level_of
from tests.support.nodes.federation import federation
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, eventually, wait_until
from tests.support.trust.shared_secret import KEYS, accepts_writes, agent


async def test_a_join_token_is_valid_only_in_the_cluster_that_created_it(tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=1) as fed:
        own, other, new = fed["dc1"], fed.add("other", name="dc1"), fed.add("dc2")
        key_file = own.config.tls_dir / "cluster.key"
        shutil.copy(key_file, other.config.tls_dir)
        await other.start()
        await new.start()
        leader, joining = await own.leader(), (await new.leader()).federation
        await eventually(lambda: level_of(leader.nodes.store) >= 2)
        here, there = (("127.0.0.1", item.config.servers()[0].rpc_port) for item in (own, other))

        async def create(role: str) -> str:
            return str((await own.put("/v1/operator/join-token", {"Role": role}))["Token"])

        for role in ("client", "server"):
            token = parse_token(await create(role))
            assert token.role == role
            with pytest.raises(PkiError, match="belongs to another cluster"):
                await join(there, token, "new")
            await join(here, token, "new")
        text = await create("datacenter")
        with pytest.raises(Refused, match="belongs to another cluster"):
            await joining.join(JoinWan(f"127.0.0.1:{there[1]}", text))
        assert await joining.join(JoinWan(f"127.0.0.1:{here[1]}", text)) == "dc1"

        from_before_the_upgrade = create_token(key_file.read_bytes(), "client", int(time.time()) + 60)
        await join(here, from_before_the_upgrade, "new")


@pytest.mark.slow
def test_a_server_keeps_the_keys_that_it_was_given(tmp_path: Path) -> None:
    tls = tmp_path / "first" / "tls"
    create_node_ca(tls)
    create_cluster_key(tls)
    given = {path: path.read_bytes() for path in tls.iterdir()}
    http, rpc, join_port = free_ports(3)
    flags = ("-server", "-bootstrap", "-node=first", f"-http-port={http}", f"-server-port={rpc}",
             f"-serf-lan-port={join_port}", f"-encrypt={KEYS[0]}")  # fmt: skip
    with agent(tmp_path / "first", *flags):
        wait_until(lambda: accepts_writes(Api(f"127.0.0.1:{http}", wait_s=1.0)), 2 * PATIENCE_S)
    assert [path.name for path, content in given.items() if path.read_bytes() != content] == []
