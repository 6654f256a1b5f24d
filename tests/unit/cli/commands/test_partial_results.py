"""A command says "all is well", "none" or "done" only of what it could see."""

import asyncio
import json
import subprocess
from unittest.mock import Mock

import pytest

from cli.api.client import Api
from cli.commands.check import cluster
from cli.commands.check.command import _query
from cli.commands.check.finding import FAILED, OK, SKIPPED
from cli.commands.demo.stage import DemoRunner
from cli.commands.local import chaos
from cli.commands.migrate.host import HostMove
from cli.commands.migrate.programs import Side
from cli.commands.observe.overview import status_lines
from cli.local.cluster.mesh import Mesh, WorkloadStatus
from cli.local.cluster.processes import RUNNING
from cli.local.cluster.workloads import PROXY
from cli.main import main
from node.api.client.response import FILTERED_HEADER
from node.backend.protocol.ca_rpcs import GetExternalCa
from node.backend.protocol.consensus_rpcs import GetConsensus
from node.backend.protocol.external_rpcs import ListExternal
from node.backend.protocol.operator_rpcs import GetAutopilotHealth
from node.errors import Busy, Refused, Unsupported
from node.observability.traffic import view
from raftstate.clock import utc_now
from raftstate.model.proxy.draining import OPEN_CALLS_PATH
from tests.support.api.acl import ROOT, guarded, token_with
from tests.support.api.fake_agent import agent

CATALOG = 'service_prefix "" { policy = "read" } node_prefix "" { policy = "read" } mesh = "read"'
ONLY_WEB = 'service "web" { policy = "write" } node_prefix "" { policy = "read" }'
HIDDEN = "not allowed to read some of the results"
SIDECAR = {"Service": "web", "Instance": "web-1", "Node": "a", "Ready": True, "Trouble": "", "CertificateExpires": ""}


@pytest.fixture
async def node(tmp_path, monkeypatch):
    monkeypatch.setattr(view, "FRESH_S", 0.0)
    monkeypatch.setattr(view, "FAILURE_DELAY_S", 0.0)
    async with guarded(tmp_path) as node:
        yield node


@pytest.fixture
def lictor(node, capsys):
    """Run a command with a token that has these rules, or else all permissions. Return its exit code and output."""

    async def run(command, rules=""):
        token = await token_with(node.backend, rules) if rules else ROOT
        code = await asyncio.to_thread(main, [*command.split(), "-http-addr", node.url, "-token", token])
        return code, "".join(capsys.readouterr())

    return run


async def register(node, service, **fields):
    row = {"Node": "other", "Address": "10.0.0.2", "Service": {"Service": service, "Port": 9, **fields}}
    await node.put("/v1/catalog/register", row, headers={"X-Consul-Token": ROOT})


@pytest.mark.parametrize("rpc", [GetConsensus, GetAutopilotHealth, GetExternalCa, ListExternal])
@pytest.mark.parametrize(("error", "code"), [(Busy, 1), (Unsupported, 0), (Refused, 0)])
async def test_status_is_not_verified_if_a_report_of_the_servers_fails(node, lictor, monkeypatch, rpc, error, code):
    operator = node.backend.operator

    async def failing(name, params=None):
        if name == rpc.spec.name:
            raise error("not now")
        return await operator(name, params)

    monkeypatch.setattr(node.backend, "operator", failing)
    exit_code, text = await lictor("status -check")
    assert (exit_code, "All is well" in text, "cannot be read: not now" in text) == (code, not code, bool(code))


async def test_status_says_what_a_token_without_operator_read_cannot_check(lictor):
    code, text = await lictor("status -check", CATALOG)
    assert (code, "All is well" in text) == (0, False)
    assert "No problem was found.\nNot everything was checked" in text
    assert (await lictor("status"))[1].endswith("All is well.\n")


async def test_hidden_services_of_a_node_are_not_called_missing(node, lictor):
    await register(node, "db")
    code, text = await lictor("catalog services -node other", ONLY_WEB)
    assert (code, HIDDEN in text, "No services match" in text) == (0, True, False)
    assert "No services match" in (await lictor("catalog services -node absent"))[1]


async def test_health_says_that_a_sidecar_is_hidden(node, lictor):
    await register(node, "web")
    await register(node, "web-proxy", Kind="connect-proxy", Proxy={"DestinationServiceName": "web"})
    code, text = await lictor("health web", ONLY_WEB)
    assert (code, "passing" in text, HIDDEN in text) == (0, True, True)
    assert "Note" not in (await lictor("health web"))[1]


async def test_a_service_has_no_problems_only_if_none_can_be_hidden(node, lictor):
    await register(node, "web")
    code, text = await lictor("services show web", ONLY_WEB)
    assert (code, "problems may be missing" in text) == (0, True)
    assert "may" not in (await lictor("services show web"))[1]


async def test_the_cluster_may_not_match_the_files_if_prune_cannot_see_a_key(node, lictor, tmp_path):
    file = tmp_path / "keys.json"
    file.write_text(json.dumps({"KV": {"app/a": "1"}}))
    assert (await lictor(f"apply {file}"))[0] == 0
    await node.put("/v1/kv/app/b", 2, headers={"X-Consul-Token": ROOT})
    rules = 'key_prefix "app/" { policy = "write" } key "app/b" { policy = "deny" }'
    code, text = await lictor(f"apply -prune {file}", rules)
    assert (code, HIDDEN in text, "the cluster matches" in text) == (0, True, False)
    assert (await lictor(f"apply {file}", rules))[1] == "Nothing to do: the cluster matches the files.\n"


@pytest.mark.parametrize("is_filtered", [False, True])
@pytest.mark.parametrize(
    ("command", "all_clear"),
    [
        ("drain -host", "Drained: this host\n"),
        ("undrain -host", "Back in service: this host\n"),
        ("maint -enable", "No request or TCP connection from the mesh remains open"),
    ],
)
def test_a_host_has_no_open_calls_only_if_no_instance_is_hidden(capsys, command, all_clear, is_filtered):
    idle = {"ID": "web-1", "Service": "web", "AcceptsCalls": False, "HasProxy": True, "CriticalChecks": []}

    def reply(number, path):
        body = [idle | {"Calls": None}] if path.startswith(OPEN_CALLS_PATH) else {"web-1": {}}
        return 200, json.dumps(body).encode(), {FILTERED_HEADER: str(is_filtered)}

    with agent(reply) as fake:
        assert main([*command.split(), "-http-addr", fake.address]) == 0
    assert (all_clear in "".join(capsys.readouterr())) != is_filtered


@pytest.mark.parametrize("field", ["Silent", "Late"])
def test_the_sidecars_of_an_agent_without_a_report_are_unknown(capsys, field):
    traffic = {"Sidecars": [], "Silent": []} | {field: ["b"]}
    with agent(lambda number, path: (200, json.dumps(traffic).encode())) as fake:
        assert main(["sidecars", "-http-addr", fake.address]) == 0
    assert capsys.readouterr().err == "No sidecar is visible.\nNo report from the agents of: b\n"
    (finding,) = cluster.sidecars(traffic | {"Sidecars": [SIDECAR]}, utc_now())
    assert (finding.status, finding.text) == (SKIPPED, "unknown: no report from the agents of b")


@pytest.mark.parametrize(
    ("reply", "status"),
    [
        ((200, b"[]"), OK),
        ((200, b"[]", {FILTERED_HEADER: "true"}), SKIPPED),
        ((403, b"Permission denied"), SKIPPED),
        ((404, b"unknown route"), SKIPPED),
        ((500, b"internal error"), FAILED),
    ],
)
def test_a_check_passes_only_with_a_complete_response(reply, status):
    with agent(lambda number, path: reply) as fake:
        (finding,) = _query("nodes", Api(fake.address).health.checks("warning"), cluster.warnings)
    assert finding.status == status


@pytest.mark.parametrize(
    ("diagnosis", "status"), [({}, OK), ({"Unverified": "ACLs"}, SKIPPED), ({"Error": "timed out"}, FAILED)]
)
def test_the_check_of_processes_needs_a_complete_diagnosis(diagnosis, status):
    assert [finding.status for finding in cluster.processes(diagnosis)] == [status]


def test_all_is_not_known_to_be_well_if_agents_were_not_probed():
    status = dict.fromkeys(("Servers", "Agents", "Services", "Sidecars"), 1) | {"Troubles": [], "Healthy": True}
    _, verdict, unprobed = (text for text, _ in status_lines(status | {"UnprobedNodes": ["a", "b"]}))
    assert (verdict, unprobed.endswith("a, b")) == ("No problem was found.", True)


@pytest.mark.parametrize("status", [404, 500])
@pytest.mark.parametrize(
    ("command", "path", "body", "subject"),
    [
        ("intentions check a b", "/v1/connect/revocations", {"Allowed": True, "Verdict": "allowed"}, "revoked"),
        ("operator raft list-peers", "/v1/mesh/nodes", {"Servers": []}, "alive"),
    ],
)
def test_a_warning_is_not_omitted_silently_if_its_request_fails(capsys, command, path, body, subject, status):
    def reply(number, requested):
        return (status, b"no") if requested.startswith(path) else (200, json.dumps(body).encode())

    with agent(reply) as fake:
        assert main([*command.split(), "-http-addr", fake.address]) == 0
    assert (f"{subject}: no" in capsys.readouterr().err) == (status == 500)


def test_a_refused_replacement_of_the_root_announces_no_cut_connections(capsys):
    def reply(number, path):
        body = {"Roots": [], "Envoys": ["api"], "Native": [], "Gateways": [], "AutoEncrypt": False}
        return (409, b"not finalized") if "replace-leaked" in path else (200, json.dumps(body).encode())

    with agent(reply) as fake:
        assert main(["ca", "rotate", "-leaked", "-http-addr", fake.address]) == 1
    out, err = capsys.readouterr()
    assert (out, "not finalized" in err) == ("", True)


@pytest.mark.parametrize("is_filtered", [False, True])
def test_a_move_says_that_hidden_services_are_not_verified(capsys, tmp_path, monkeypatch, is_filtered):
    def reply(number, path):
        if path.startswith("/v1/agent/self"):
            return 200, json.dumps({"Config": {"NodeName": "a", "Server": False}}).encode()
        return 200, b"{}", {FILTERED_HEADER: str(is_filtered and path.startswith("/v1/agent/services"))}

    (tmp_path / "serf").mkdir()
    programs = Mock(consul_dir=tmp_path, state_file=tmp_path / "move.json")
    monkeypatch.setattr(HostMove, "_side", lambda self: Side.LICTOR)
    monkeypatch.setattr(HostMove, "_require_migration", Mock())
    with agent(reply) as fake:
        move = HostMove(Api(fake.address, token="t"), Mock(), programs, 0, 1, holds_connections=False)
        move.run(Side.CONSUL, dry_run=True)
    assert ("services that ACLs hide are not verified" in capsys.readouterr().err) == is_filtered


@pytest.mark.parametrize(("status", "line"), [(200, "Still running and healthy: web-1."), (500, "unknown: web-1.")])
def test_a_chaos_run_calls_healthy_only_what_an_agent_reports(status, line):
    workload = Mock(node="a")
    workload.name = "web-1"
    checks = json.dumps({"alive": {"ServiceID": "web-1", "Status": "passing"}}).encode()
    with agent(lambda number, path: (status, checks)) as fake:
        cluster = Mock(names=["a"], token="", state=lambda name: RUNNING, http_addr=lambda name: fake.address)
        cluster.layout.workloads = [workload]
        (text,) = chaos._health_lines(Mesh(cluster, print).await_health(0))
    assert text.endswith(line)


def test_a_running_shared_proxy_is_healthy_although_it_has_no_checks():
    assert WorkloadStatus("proxy@a", PROXY, RUNNING, 1, "a", 0, "-", {}, "proxy@a").is_healthy


@pytest.mark.parametrize("code", [0, 1])
def test_the_demo_says_if_it_could_not_stop_its_cluster(capsys, tmp_path, monkeypatch, code):
    monkeypatch.setattr(DemoRunner, "_run", lambda *_: subprocess.CompletedProcess([], code, "", "it hangs"))
    DemoRunner(tmp_path, 0, cluster_up=True).clean_up()
    assert ("it hangs" in capsys.readouterr().err) == bool(code)
