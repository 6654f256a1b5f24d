"""What Consul's dashboards, alerts and collectors get from a cluster of processes."""

import asyncio
import json
import re
import subprocess
import urllib.parse
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
from dnslib import DNSRecord

from cli.local.cluster.layout import Layout, Plan, write_plan
from cli.local.cluster.supervisor import Supervisor
from tests.support.nodes.federation import federation
from tests.support.nodes.processes import ROOT, need, running
from tests.support.nodes.supervised import supervised
from tests.support.ports import cluster_offset, free_ports
from tests.support.promises import PATIENCE_S, Since, wait_until

pytestmark = pytest.mark.slow

HEALTHY = "consul_autopilot_healthy"
LAST_CONTACT = "consul_raft_leader_lastContact"
PROMETHEUS = """
global: {{scrape_interval: 1s, evaluation_interval: 1s}}
rule_files: [alerts.yml]
scrape_configs:
  - job_name: consul
    metrics_path: /v1/agent/metrics
    static_configs: [{{targets: {targets}}}]
"""
"""It has no ``format`` parameter."""
ALERTS = """
groups:
  - name: consul
    rules: [{alert: ConsulUnhealthy, expr: consul_autopilot_healthy == 0, for: 3s}]
"""


def three_servers_and_a_client(directory: Path) -> Iterator[Supervisor]:
    layout = Layout(directory / "cluster")
    write_plan(layout, Plan(3, 1, cluster_offset(3, 1)))
    supervisor = Supervisor(layout)
    with supervised(supervisor, supervisor.names):
        wait_until(lambda: values(supervisor, supervisor.leader()).get(HEALTHY), equals=1)
        yield supervisor


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Supervisor]:
    yield from three_servers_and_a_client(tmp_path_factory.mktemp("metrics"))


@pytest.fixture
def own_cluster(tmp_path: Path) -> Iterator[Supervisor]:
    yield from three_servers_and_a_client(tmp_path)


def get(address: str, path: str, **headers: str) -> str:
    request = urllib.request.Request(f"http://{address}{path}", headers=headers)
    with urllib.request.urlopen(request, timeout=PATIENCE_S) as response:
        return response.read().decode()


def page(cluster: Supervisor, node: str) -> str:
    return get(cluster.http_addr(node), "/v1/agent/metrics?format=prometheus")


def values(cluster: Supervisor, node: str) -> dict[str, float]:
    """Return each series by its name and labels."""
    lines = (line.rpartition(" ") for line in page(cluster, node).splitlines() if not line.startswith("#"))
    return {series: float(value) for series, _, value in lines}


def types(cluster: Supervisor, node: str) -> dict[str, str]:
    return dict(re.findall(r"^# TYPE (\S+) (\S+)$", page(cluster, node), re.MULTILINE))


def json_rows(cluster: Supervisor, node: str, kind: str) -> dict[str, Any]:
    return {row["Name"]: row for row in json.loads(get(cluster.http_addr(node), "/v1/agent/metrics"))[kind]}


def test_the_manuals_table_of_key_metrics_is_true(cluster: Supervisor) -> None:
    manual = (ROOT / "docs/reference/metrics.md").read_text()
    table = re.findall(r"^\| `(consul_\w+)` \| (provided|different|absent) \| ([a-z ]*) \|", manual, re.MULTILINE)
    assert len(table) == 28, "as on Consul's telemetry page"
    leader = cluster.leader()
    api = cluster.api(leader, PATIENCE_S)
    api.kv.put("key", b"value")
    body = json.dumps([{"KV": {"Verb": "delete", "Key": "key"}}]).encode()
    request = urllib.request.Request(f"http://{cluster.http_addr(leader)}/v1/txn", body, method="PUT")
    urllib.request.urlopen(request, timeout=PATIENCE_S).close()

    declared = {node: types(cluster, node) for node in cluster.names}
    nodes_of = {"the leader": [leader], "every server": cluster.servers, "every node": cluster.names}
    for name, status, reported_by in table:
        exporting = {node for node in cluster.names if name in declared[node]}
        if status == "absent":
            assert not exporting, name
            continue
        assert exporting >= set(nodes_of[reported_by]), name
        if name != "consul_raft_rpc_installSnapshot":  # no server is behind
            series = f"{name}_count" if declared[leader][name] == "summary" else name
            wait_until(lambda series=series: values(cluster, leader)[series] > 0, what=series)
    assert [node for node in cluster.names if HEALTHY in declared[node]] == [leader]


def test_the_new_names_have_the_values_of_lictors_metrics(cluster: Supervisor) -> None:
    node = cluster.follower()
    found = values(cluster, node)
    for index in ("applied", "last"):
        expected = found[f"lictor_raft_{index}_index"]
        assert found[f"consul_raft_{index}_index"] == found[f"consul_raft_{index}Index"] == expected
    assert found["consul_mesh_active_root_ca_expiry"] == found['lictor_ca_expires_seconds{ca="mesh"}']
    assert "consul.mesh.active-root-ca.expiry" in json_rows(cluster, node, "Gauges")
    resident = psutil.Process(cluster.process(node).pid).memory_info().rss
    assert (
        found["consul_runtime_sys_bytes"] == found["consul_runtime_alloc_bytes"] == pytest.approx(resident, rel=0.05)
    )
    config = json.loads(get(cluster.http_addr(node), "/v1/agent/self"))["DebugConfig"]
    assert config["Telemetry"] == {"MetricsPrefix": "consul"}


@pytest.mark.parametrize(
    ("accept", "is_text"),
    [
        ("application/openmetrics-text", True),
        ("text/plain;version=0.0.4;q=0.5, Application/OpenMetrics-Text ;version=1.0.0,*/*;q=0.1", True),
        ("*/*", False),
        ("text/plain", False),
        ("application/json", False),
        ("application/openmetrics-text2", False),
    ],
)
def test_the_accept_header_selects_the_format(cluster: Supervisor, accept: str, is_text: bool) -> None:
    body = get(cluster.http_addr("client-1"), "/v1/agent/metrics", Accept=accept)
    assert body.startswith("# HELP" if is_text else "{")


def test_dns_counts_include_cached_replies(cluster: Supervisor) -> None:
    node = "client-1"
    port = json.loads(get(cluster.http_addr(node), "/v1/agent/self"))["DebugConfig"]["DNSPort"]
    for name, kind, count in (("server-1.node.consul", "A", 50), ("1.0.0.127.in-addr.arpa", "PTR", 7)):
        for _ in range(count):
            DNSRecord.question(name, kind).send("127.0.0.1", port, timeout=PATIENCE_S)
    found = values(cluster, node)
    assert (found["consul_dns_domain_query_count"], found["consul_dns_ptr_query_count"]) == (50, 7)
    assert found['lictor_dns_query_seconds_count{kind="domain"}'] < 50

    def in_last_interval() -> int:
        return json_rows(cluster, node, "Samples")["consul.dns.domain_query"]["Count"]

    wait_until(lambda: in_last_interval() > 0)
    wait_until(in_last_interval, equals=0)
    assert values(cluster, node)["consul_dns_domain_query_count"] == 50


def test_the_leader_samples_a_followers_silence_between_scrapes(cluster: Supervisor) -> None:
    leader = cluster.leader()
    follower = cluster.follower()
    assert (types(cluster, leader)[LAST_CONTACT], types(cluster, follower)[LAST_CONTACT]) == ("summary", "gauge")
    assert "consul.raft.leader.lastContact" in json_rows(cluster, leader, "Samples")
    assert "consul.raft.leader.lastContact" in json_rows(cluster, follower, "Gauges")
    checks = cluster.api(leader, PATIENCE_S).health.node_checks(follower)

    def is_critical() -> bool:
        return any(check["Status"] == "critical" for check in checks.fetch() if check["CheckID"] == "serfHealth")

    cluster.pause(follower)
    wait_until(is_critical)  # which takes several seconds
    cluster.resume(follower)
    wait_until(lambda: not is_critical())
    found = values(cluster, leader)
    assert found[f'{LAST_CONTACT}{{quantile="0.99"}}'] > 1000 > found[f'{LAST_CONTACT}{{quantile="0.5"}}']


async def test_a_leaders_scrape_waits_for_no_quorum(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with federation(tmp_path, datacenters=1) as made:
        reads = made["dc1"].servers["server-1"].core.replica.reads
        with monkeypatch.context() as patch:
            patch.setattr(reads, "has_lease", lambda: False)
            patch.setattr(reads, "_confirm", lambda *args, **options: asyncio.Event().wait())
            gauges = (await made["dc1"].get("/v1/agent/metrics"))["Gauges"]
    healthy = {row["Name"]: row["Value"] for row in gauges if row["Name"].endswith("autopilot.healthy")}
    assert healthy == {"lictor.autopilot.healthy": 1, "consul.autopilot.healthy": 1}


def check_with_promtool(text: str) -> None:
    """Fail unless the page parses, and only the style of Consul's own names is remarked on."""
    done = subprocess.run(["promtool", "check", "metrics"], input=text, capture_output=True, text=True, check=False)
    remarks = (done.stdout + done.stderr).splitlines()
    style = r"consul_\w+ (metric names|counter metrics) should "
    assert done.returncode in (0, 3), remarks
    assert [line for line in remarks if not re.match(style, line)] == []


@pytest.mark.external
@pytest.mark.parametrize("survivor_led", [False, True])
def test_consuls_alert_fires_when_two_of_three_servers_are_killed(
    own_cluster: Supervisor, tmp_path: Path, survivor_led: bool
) -> None:
    need("prometheus", "promtool")
    cluster = own_cluster
    address = f"127.0.0.1:{free_ports(1)[0]}"
    (tmp_path / "alerts.yml").write_text(ALERTS)
    (tmp_path / "prometheus.yml").write_text(PROMETHEUS.format(targets=list(map(cluster.http_addr, cluster.names))))
    flags = [f"--config.file={tmp_path}/prometheus.yml", f"--storage.tsdb.path={tmp_path}/data"]

    def instances(expression: str) -> list[str]:
        path = f"/api/v1/query?query={urllib.parse.quote(expression)}"
        return [row["metric"]["instance"] for row in json.loads(get(address, path))["data"]["result"]]

    def firing() -> list[str]:
        check_with_promtool(page(cluster, survivor))
        return instances('ALERTS{alertname="ConsulUnhealthy", alertstate="firing"}')

    with running(["prometheus", *flags, f"--web.listen-address={address}"]):
        wait_until(lambda: len(instances("up == 1")), equals=4, ignoring=(OSError,))
        survivor = cluster.leader() if survivor_led else cluster.follower()
        for node in cluster.names:
            check_with_promtool(page(cluster, node))
        assert firing() == []

        others = [server for server in cluster.servers if server != survivor]
        cluster.kill(*others)
        wait_until(firing, equals=[cluster.http_addr(survivor)])
        since = Since()
        found = values(cluster, survivor)
        since.took(0.5, "a scrape without a leader")
        assert "lictor_autopilot_healthy" not in found
        assert HEALTHY not in values(cluster, "client-1")

        cluster.start(others)
        wait_until(firing, equals=[])
        wait_until(lambda: len(instances(f"{HEALTHY} == 1")), equals=1)
