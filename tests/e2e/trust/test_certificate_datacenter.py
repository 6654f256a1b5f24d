"""A server whose certificate names another datacenter keeps working, and reports why it cannot federate."""

import asyncio
from pathlib import Path

import pytest

from cli.commands.check.host import certificates
from cli.main import main
from node.security.tls.certificates import issue_node_cert, matches_node
from raftstate.clock import utc_now
from tests.support.datacenters.replication import FEDERATION, lictor
from tests.support.nodes.federation import Datacenter, federation
from tests.support.promises import eventually

pytestmark = pytest.mark.slow

CAUSE = "is for datacenter dc1, not dc2"
FIX = "lictor tls cert create -node server-1 -role server -dc dc2"


async def start_with_certificate(datacenter: Datacenter, name: str) -> None:
    await datacenter.stop()
    issue_node_cert(datacenter.config.tls_dir, "server-1", "server", name)
    await datacenter.start()


async def output_of(datacenter: Datacenter, command: str, capsys: pytest.CaptureFixture[str]) -> str:
    await asyncio.to_thread(main, [command, "-http-addr", datacenter.config.node("server-1").http_endpoint])
    return capsys.readouterr().out


@pytest.mark.parametrize(
    ("text", "flags", "expected"),
    [
        ('[cluster]\ndatacenter = "dc3"', (), "dc3"),
        ('[cluster]\ndatacenter = "dc3"', ("-dc", "dc2"), "dc2"),
        ("[cluster]", (), "dc1"),
        ("not TOML", (), "dc1"),
        (None, (), "dc1"),
    ],
)
def test_the_default_datacenter_comes_from_the_configuration(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], text: str | None, flags: tuple[str, ...], expected: str
) -> None:
    if text is not None:
        (tmp_path / "cluster.toml").write_text(text)
    directory = ("-dir", str(tmp_path / "tls"))
    assert main(["tls", "ca", "create", *directory]) == 0
    assert main(["tls", "cert", "create", "-node", "a", *directory, *flags]) == 0
    assert matches_node((tmp_path / "tls/a.pem").read_text(), "a", "client", expected)
    assert f"datacenter {expected}" in capsys.readouterr().out


async def test_the_server_runs_with_a_warning_and_joins_fail(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, capsys: pytest.CaptureFixture[str]
) -> None:
    async with federation(tmp_path, datacenters=1) as fed:
        dc1, dc2 = fed["dc1"], fed.add("dc2")
        await start_with_certificate(dc2, "dc1")
        assert await dc2.put("/v1/kv/key", b"value")
        finding = certificates(dc2.config, dc2.config.node("server-1"), utc_now())
        assert finding.status == "warning"
        reports = [caplog.text, f"{finding.text} {finding.hint}", await output_of(dc2, "check", capsys)]
        for own, other in ((dc1, dc2), (dc2, dc1)):
            reports.append(await lictor(own, f"join -wan {other.config.servers()[0].rpc_endpoint}", fails=True))
            assert await own.get("/v1/catalog/datacenters") == [own.name]
        for report in reports:
            assert CAUSE in report
            assert FIX in report
        # A warning check would remove the node's services from `?passing` queries.
        assert not [row for row in await dc2.get("/v1/health/state/warning") if "certificate" in row["CheckID"]]


async def test_an_existing_link_names_the_certificate(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async with federation(tmp_path) as fed:
        await start_with_certificate(fed["dc2"], "dc1")

        async def both_report_it() -> bool:
            links = [(await fed[name].get(FEDERATION))["Links"][0] for name in ("dc1", "dc2")]
            return all(CAUSE in link["LastError"] for link in links)

        await eventually(both_report_it)
        for name in ("dc1", "dc2"):
            status = await output_of(fed[name], "status", capsys)
            assert FIX in status
            assert "promote" not in status
            assert "force-leave" not in status
        await start_with_certificate(fed["dc2"], "dc2")
        await fed.wait_for_mesh()
