"""Who may renew a node certificate after it has expired, and that it allows nothing else."""

from contextlib import closing
from types import SimpleNamespace

import pytest

from node.backend.protocol.declarations import call_operator
from node.backend.protocol.host_rpcs import Expel
from node.backend.protocol.operator_rpcs import ReplaceLeakedNodeCa
from node.backend.protocol.wire import HEARTBEAT, Heartbeat, encode
from node.backend.rpc.client import dial
from node.backend.rpc.server_probe import probe_context, probe_server
from node.errors import Refused, UnknownMethod
from node.security.tls.contexts import ALPN_RENEWAL, TlsFiles, client_context
from node.security.tls.expiry import summary_of
from raftstate.model.levels import LEVEL
from raftstate.model.rows import new_defaults
from raftstate.state.commands import ForgetHost, KVSet
from raftstate.state.hosts import Hosts
from tests.support.nodes.cluster import cluster
from tests.support.promises import PATIENCE_S, eventually
from tests.support.timing.clocks import set_day
from tests.support.trust.joining import create, is_accepted, joined_files, renew


@pytest.fixture
async def site(tmp_path, monkeypatch):
    """A server, and the files of the host ``web``, which has been off for three years."""
    monkeypatch.setattr("node.security.tls.renewal.CHECK_INTERVAL_S", 0.05)
    async with cluster(tmp_path / "cluster", servers=1, extra="[audit_log]\nenabled = true\n") as made:
        server = await made.leader()
        await eventually(lambda: server.level.current == LEVEL)
        files = await joined_files(await create(server), "web", tmp_path / "web")
        context = server.listener.context
        set_day(monkeypatch, 1100)
        await eventually(lambda: server.listener.context is not context)
        yield SimpleNamespace(server=server, files=files, host=lambda: server.nodes.store.of(Hosts).named("web")[0])


async def connect(server, files, node="web"):
    context = client_context(files, node, ALPN_RENEWAL)
    address = "127.0.0.1", server.node.rpc_port
    return closing(await dial(address, context, "dc1", timeout_s=PATIENCE_S, protocol=ALPN_RENEWAL))


async def test_only_the_latest_certificate_is_renewed_and_that_is_audited(site, tmp_path):
    assert not await is_accepted(site.server, site.files, "web")
    with await connect(site.server, site.files) as connection:
        with pytest.raises(UnknownMethod):
            await connection.call(HEARTBEAT, encode(Heartbeat()), PATIENCE_S)
        renamed = await renew(connection, "other", tmp_path / "lost")
        assert "web.client.dc1.lictor" in summary_of(renamed.cert("other")).dns_names
        renewed = await renew(connection, "web", tmp_path / "renewed")
        assert await is_accepted(site.server, renewed, "web")
        await eventually(lambda: site.host().certificate_expires_at)
        with pytest.raises(Refused, match="a later certificate has replaced it"):
            await renew(connection, "web", tmp_path / "copy")

    def records():
        files = [file for file in site.server.node.data_dir.glob("audit*/**/*") if file.is_file()]
        return [
            line for file in files for line in file.read_bytes().splitlines() if b"RenewExpiredCertificate" in line
        ]

    await eventually(lambda: len(records()) == 3)
    assert all(b'"web"' in line for line in records())


REFUSALS = {
    "was expelled": lambda site: call_operator(site.server.backend, Expel("web")),
    "is unknown": lambda site: site.server.backend.apply(ForgetHost(site.host().id)),
    "has leaked": lambda site: call_operator(site.server.backend, ReplaceLeakedNodeCa()),
    "is off": lambda site: site.server.backend.apply(KVSet(new_defaults.KEY, b"")),
}


@pytest.mark.parametrize("reason", REFUSALS)
async def test_a_renewal_is_refused_even_on_an_open_connection(site, tmp_path, reason):
    with await connect(site.server, site.files) as connection:
        await REFUSALS[reason](site)
        with pytest.raises(Refused, match=reason):
            await renew(connection, "web", tmp_path / "renewed")


async def test_a_servers_certificate_is_not_renewed_for_its_holder(site, tmp_path):
    files = TlsFiles(site.server.core.config.tls_dir)
    with await connect(site.server, files, "server-1") as connection, pytest.raises(Refused, match="a server's"):
        await renew(connection, "server-1", tmp_path / "renewed")


async def test_a_probe_names_the_expiry(site):
    probed = await probe_server(
        "", site.server.node.rpc_endpoint, probe_context(site.files, "web"), "dc1", PATIENCE_S
    )
    assert probed.state == "finds-expired"
