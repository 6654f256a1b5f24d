"""A host follows only its own cluster, or one that an operator has recovered from it."""

import asyncio
import json
import shutil
import uuid

import pytest
from msgspec.structs import replace

from cli.main import main
from node.host.join_addresses import save_join_addresses
from node.security.tls.contexts import TlsFiles
from node.server.lineage import recoveries
from node.server.membership.forced_recovery import force_members, parse_peers
from raftstate.model.proxy.sidecar_headers import LINEAGE_HEADER
from tests.support.nodes.federation import Datacenter, Federation, federation
from tests.support.ports import free_ports
from tests.support.promises import eventually

CLIENT = "client-1"
SERVER = "server-1"
DENY = "/v1/connect/intentions/exact?source=web&destination=api"
REFUSED_CODES = ("hosts-refuse-cluster", "node-refuses-cluster")


@pytest.fixture(autouse=True)
def as_in_production(monkeypatch):
    monkeypatch.setattr("node.server.core.is_local_cluster", lambda config: False)


@pytest.fixture
async def dc(tmp_path):
    async with federation(tmp_path, datacenters=1, clients=1) as made:
        yield made["dc1"]


def link(dc):
    return dc.nodes[CLIENT].member.link


def disk(dc, name=SERVER):
    return dc.config.node(name).data_dir


async def deny(dc):
    await dc.put(DENY, {"Action": "deny"})
    await eventually(lambda: link(dc).known.lineage.is_guarded)


async def wipe(dc):
    await dc.stop(SERVER)
    disk(dc).rename(disk(dc).with_name("unmounted"))
    await dc.start(SERVER)


def discard(directory):
    """Move a node's data away at once. A thread of this process may still be finishing a cancelled write."""
    directory.rename(directory.with_name(f"discarded-{uuid.uuid4().hex}"))


async def mount(dc):
    await dc.stop(SERVER)
    discard(disk(dc))
    disk(dc).with_name("unmounted").rename(disk(dc))
    await dc.start(SERVER)


async def backup(dc):
    return (await dc.request("GET", "/v1/snapshot")).body


async def follows(dc, server=SERVER):
    """Wait until the client's writes reach this server."""
    cluster_id = dc.servers[server].replica.cluster_id
    await eventually(lambda: link(dc).known.cluster_id == cluster_id and link(dc).known_leader)
    assert await dc.put("/v1/kv/after", b"1", node=CLIENT)
    assert await dc.get("/v1/kv/after", node=server)


async def findings(dc, node):
    return {problem["Code"]: problem for problem in (await dc.get("/v1/mesh/status", node=node))["Troubles"]}


async def until_finding(dc, node, code):
    async def finding():
        return (await findings(dc, node)).get(code)

    return await eventually(finding, what=f"{code} on {node}")


async def run(dc, node, *words):
    return await asyncio.to_thread(main, [*words, "-http-addr", dc.config.node(node).http_endpoint])


async def test_a_host_refuses_empty_servers_until_they_take_it(dc, capsys):
    await deny(dc)
    await wipe(dc)
    await dc.stop(CLIENT)
    await dc.launch(CLIENT)
    for node, code in zip((SERVER, CLIENT), REFUSED_CODES, strict=True):
        problem = await until_finding(dc, node, code)
        assert CLIENT in problem["Text"]
        assert "restore" in problem["Remedy"]
        assert "take-hosts" in problem["Remedy"]
        assert "DATA_DIR/tls" in problem["Remedy"]
    write = dc.request("PUT", "/v1/kv/lost", b"1", node=CLIENT)
    commands = (run(dc, node, *words) for node in (SERVER, CLIENT) for words in (["status", "-check"], ["check"]))
    response, *exit_codes = await asyncio.gather(write, *commands)
    assert all(exit_codes)
    assert response.status == 503
    assert "does not have this host's data" in response.text
    assert [row["Node"] for row in await dc.get("/v1/catalog/nodes")] == [SERVER]

    assert await run(dc, SERVER, "operator", "raft", "take-hosts") == 0
    await follows(dc)
    assert not set(REFUSED_CODES) & (await findings(dc, SERVER) | await findings(dc, CLIENT)).keys()


@pytest.mark.parametrize("way_out", ["restore", "mount"])
async def test_a_refusing_host_follows_its_data(dc, way_out):
    await deny(dc)
    saved = await backup(dc)
    await wipe(dc)
    await eventually(lambda: link(dc).others.refusals)
    if way_out == "restore":
        await dc.put("/v1/snapshot?foreign", saved)
    else:
        await mount(dc)
    await follows(dc)
    assert (await dc.get(DENY, node=CLIENT))["Action"] == "deny"


@pytest.mark.parametrize("is_local", [False, True])
async def test_a_cluster_that_protects_nothing_can_be_wiped(dc, monkeypatch, is_local):
    if is_local:
        monkeypatch.undo()
        await dc.stop(SERVER)
        await dc.start(SERVER)
        await dc.put(DENY, {"Action": "deny"})
    await follows(dc)
    await wipe(dc)
    await follows(dc)
    await mount(dc)
    await follows(dc)


async def test_a_host_that_joins_refused_servers_follows_the_real_ones(tmp_path):
    async with federation(tmp_path, datacenters=1, clients=2) as made:
        dc = made["dc1"]
        await dc.put(DENY, {"Action": "deny"})
        await eventually(lambda: dc.nodes["client-2"].member.link.known.lineage.is_guarded)
        # A thread saves this file. If it were still at work, the file would return after its deletion.
        lineage_file = TlsFiles(dc.config.tls_dir).lineage(CLIENT)
        await eventually(lambda: json.loads(lineage_file.read_text())["is_guarded"], ignoring=(FileNotFoundError,))
        await dc.stop(CLIENT)
        discard(disk(dc, CLIENT))
        lineage_file.unlink()
        await wipe(dc)
        await until_finding(dc, SERVER, "hosts-refuse-cluster")
        await dc.put(DENY, {"Action": "allow"})
        await dc.start(CLIENT)
        await follows(dc)
        await mount(dc)
        await follows(dc)


async def recover_first_of_three(dc):
    """Stop all servers, and continue with the first one alone."""
    await follows(dc)
    await eventually(lambda: len(dc.servers[SERVER].core.store().services.by_name.get("consul", ())) == 3)
    await dc.stop(*dc.servers)
    await asyncio.to_thread(force_members, dc.config, dc.config.node(SERVER), parse_peers(SERVER, dc.config))


async def test_a_host_does_not_return_to_an_abandoned_majority(tmp_path, monkeypatch):
    monkeypatch.setattr(recoveries, "WATCH_INTERVAL_S", 1.0)
    async with federation(tmp_path, datacenters=1, servers=3, clients=1) as made:
        dc = made["dc1"]
        await recover_first_of_three(dc)
        await dc.start(SERVER)
        await follows(dc)
        await dc.launch("server-2", "server-3")
        await eventually(lambda: dc.servers[SERVER].core.recoveries.second_leader)
        await until_finding(dc, SERVER, "two-leaders")
        await dc.stop(SERVER)
        assert "was replaced by a recovery" in (await until_finding(dc, CLIENT, "node-refuses-cluster"))["Text"]
        await until_finding(dc, "server-2", "hosts-refuse-cluster")

        await dc.put("/v1/operator/raft/take-hosts", node="server-2")
        await follows(dc, "server-2")


async def test_a_host_leaves_an_old_server_without_a_leader_for_the_recovered_one(tmp_path):
    async with federation(tmp_path, datacenters=1, servers=3, clients=1) as made:
        dc = made["dc1"]
        await recover_first_of_three(dc)
        await dc.launch("server-2")
        await eventually(lambda: link(dc).server == "server-2")
        await dc.start(SERVER)
        await follows(dc)


async def test_a_drill_gets_no_hosts_and_says_so(dc, tmp_path, capsys):
    await deny(dc)
    (tmp_path / "backup.snap").write_bytes(await backup(dc))
    rpc_port, http_port = free_ports(2)
    node = replace(
        dc.config.node(SERVER), data_dir=tmp_path / "spare", rpc_port=rpc_port, http_port=http_port, dns_port=0
    )
    spare = Datacenter(replace(dc.config, nodes={SERVER: node}), "", dc._session)
    await spare.start()
    try:
        assert await run(spare, SERVER, "snapshot", "restore", "-foreign", str(tmp_path / "backup.snap")) == 0
        assert f"still runs on {SERVER} at 127.0.0.1:" in capsys.readouterr().err
        await dc.stop(SERVER)
        await eventually(lambda: not link(dc).known_leader)
        save_join_addresses(dc.config.host_directory, [node.rpc_endpoint])
        await until_finding(spare, SERVER, "hosts-refuse-cluster")
    finally:
        await spare.stop()
    await dc.start(SERVER)
    await follows(dc)


async def test_staging_with_its_own_node_ca_does_not_keep_the_hosts_of_production(dc, tmp_path):
    await eventually(lambda: CLIENT in dc.servers[SERVER].core.store().nodes.rows)
    saved = await backup(dc)
    staging = Federation(tmp_path / "staging", dc._session).add("dc1")
    shutil.copy(TlsFiles(dc.config.tls_dir).cluster_key, staging.config.tls_dir)
    await staging.start()
    try:
        await staging.put("/v1/snapshot?foreign", saved)
        checks = staging.servers[SERVER].core.store().checks.rows
        await eventually(lambda: checks[CLIENT, "serfHealth"].status == "critical")
    finally:
        await staging.stop()


async def first_line(dc, token="", remembered=""):
    """Open a sidecar's stream at the server."""
    proxy = {"DestinationServiceName": "api", "DestinationServiceID": "api"}
    sidecar = {"Name": "api-sidecar-proxy", "Kind": "connect-proxy", "Port": 21000, "Proxy": proxy}
    url = f"http://{dc.config.node(SERVER).http_endpoint}/v1/agent/connect/proxy/api-sidecar-proxy/stream"
    await dc.put("/v1/agent/service/register", {"Name": "api", "Port": 80})
    headers = {"X-Consul-Token": token, LINEAGE_HEADER: remembered}
    async with dc._session.post(url, json=sidecar, headers=headers) as response:
        return response.status, (await response.content.readline()).decode()


async def test_a_sidecar_that_has_started_without_the_servers_disk_follows_that_disk(dc):
    await wipe(dc)
    remembered = json.loads((await first_line(dc))[1])["Lineage"]
    await mount(dc)
    assert (await first_line(dc, "", remembered))[0] == 200


async def test_a_wiped_server_does_not_configure_its_running_sidecar(tmp_path):
    async with federation(tmp_path, datacenters=1, acl=True) as made:
        dc = made["dc1"]
        token = (await dc.put("/v1/acl/token", {"ServiceIdentities": [{"ServiceName": "api"}]}))["SecretID"]
        remembered = json.loads((await first_line(dc, token))[1])["Lineage"]
        saved = await backup(dc)
        await wipe(dc)
        status, text = await first_line(dc, token, remembered)
        assert status >= 500, "a 403 would make the sidecar reject all calls"
        assert "does not have this host's data" in text
        assert SERVER in (await until_finding(dc, SERVER, "hosts-refuse-cluster"))["Text"]
        await dc.put("/v1/snapshot?foreign", saved)
        status, text = await first_line(dc, token, remembered)
        assert status == 200
        assert json.loads(text)["Lineage"].startswith(remembered.partition("~")[0] + ",")
