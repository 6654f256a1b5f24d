"""``examples/monitoring``: valid for Prometheus, and about metrics that exist."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

import node.api.http.endpoints.table
import node.processes.startup.host_services
import node.server.node
from node.api.http.endpoints.exposition import Sample, prometheus, prometheus_name
from node.api.http.endpoints.metrics import HELP_TEXTS
from node.observability.diagnosis.reference import alert_rules
from proxy.telemetry.metric_names import HELP
from raftstate.metrics import COUNTERS, TIMINGS

EXAMPLE = Path(__file__).parents[5] / "examples" / "monitoring"


def _known() -> set[str]:
    node.api.http.endpoints.table.all_routes()
    own = {*COUNTERS, *(f"{name}_{part}" for name in TIMINGS for part in ("bucket", "sum", "count"))}
    return own | {prometheus_name(name) for name in HELP_TEXTS} | set(HELP)


@pytest.mark.parametrize("file", ["rules.yml", "grafana-dashboard.json"])
def test_every_referenced_metric_exists(file: str) -> None:
    named = set(re.findall(r"\blictor_[a-z0-9_]+", (EXAMPLE / file).read_text()))
    assert named
    assert named <= _known()


CONSUL = {
    "consul_acl_ResolveToken", "consul_acl_apply_count", "consul_autopilot_healthy",
    "consul_catalog_deregister_count", "consul_catalog_register_count", "consul_dns_domain_query_count",
    "consul_dns_ptr_query", "consul_kvs_apply_count", "consul_raft_apply", "consul_raft_commitTime",
    "consul_raft_leader_lastContact", "consul_raft_state_candidate", "consul_raft_state_leader",
    "consul_txn_apply",
}  # fmt: skip
"""What the dashboard in Consul's repository asks for (grafana/consul-server-monitoring.json)."""


def test_the_alerts_for_findings_are_those_of_the_catalog() -> None:
    assert (EXAMPLE / "findings.yml").read_text() == alert_rules(), "run python -m cli.reference"


def test_consuls_dashboard_has_its_metrics_from_the_start() -> None:
    page = prometheus(HELP_TEXTS, [Sample(name, 0.0) for name in HELP_TEXTS])
    assert set(re.findall(r"^[A-Za-z_]+", page, re.MULTILINE)) >= CONSUL


def test_the_dashboard_is_json_with_a_query_in_every_panel() -> None:
    dashboard = json.loads((EXAMPLE / "grafana-dashboard.json").read_text())
    panels = [panel for panel in dashboard["panels"] if panel["type"] != "row"]
    assert all(target["expr"] for panel in panels for target in panel["targets"])
    assert len({panel["id"] for panel in dashboard["panels"]}) == len(dashboard["panels"])


@pytest.mark.external
@pytest.mark.parametrize(
    "arguments",
    [["check", "rules", "rules.yml"], ["test", "rules", "rules_test.yml"], ["check", "config", "prometheus.yml"]],
)
def test_prometheus_loads_the_files_and_the_alerts_fire(arguments: list[str]) -> None:
    promtool = shutil.which("promtool")
    if promtool is None:
        pytest.skip("needs promtool")
    done = subprocess.run([promtool, *arguments], cwd=EXAMPLE, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
