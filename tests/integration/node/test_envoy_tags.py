"""Envoy's own view of the bootstrap's tags: they label each form of a cluster's name, and rename no metric."""

import json
import re
import urllib.request
from pathlib import Path
from typing import Any

import pytest

from cli.commands.connect.envoy import find_binary
from node.processes.sidecar.envoy_tags import stats_tags
from tests.support.nodes.dev_agent import running
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until

UPSTREAMS = [
    {"DestinationName": "cart", "UpstreamName": "cart-dc1"},
    {"DestinationName": "postgres", "UpstreamName": "db"},
    {"DestinationName": "a.b"},
]
REGISTRATION = {"Proxy": {"DestinationServiceName": "web", "Upstreams": UPSTREAMS}}
ADDED = re.compile("consul_|local_cluster")
OWN_NAMES: dict[str, dict[str, str]] = {
    "local_app": {},
    "zipkin.service.dc1.consul": {},
    "jaeger.default.dc1.internal.id.consul": {},
    "upstream:db": {},
    "upstream:grpc authorization by opa": {},
    "upstream:api": {"service": "api"},
    "upstream:cart-dc1": {"service": "cart"},
    "upstream:a.b": {"service": "a.b"},
    "upstream:c.d.virtual:admin": {"service": "c.d"},
    "upstream:api-dc2|api.default.default.dc2": {"service": "api"},
    "upstream:db|v1.api/admin.default.default.dc1": {"service": "api"},
    "upstream:eu|api.default.default.external.eu": {"service": "api"},
}
"""By cluster: its ``consul_destination_`` labels."""


def series_of(directory: Path, clusters: list[str], tags: list[dict[str, str]]) -> list[tuple[str, dict[str, str]]]:
    """Return the name and the labels of each series of the clusters."""
    (port,) = free_ports(1)
    config: dict[str, Any] = {
        "admin": {"address": {"socket_address": {"address": "127.0.0.1", "port_value": port}}},
        "static_resources": {"clusters": [{"name": name} for name in clusters]},
        "stats_config": {"stats_tags": tags},
    }

    def page() -> str:
        url = f"http://127.0.0.1:{port}/stats/prometheus?filter=^cluster%5C."
        with urllib.request.urlopen(url, timeout=PATIENCE_S) as response:
            return str(response.read().decode())

    log = directory / "log"
    flags = "--disable-hot-restart", "--concurrency", "1", "--config-yaml", json.dumps(config)
    with running(find_binary(""), *flags, log=log):
        text = wait_until(page, explain=log.read_text, ignoring=(OSError,))
    assert "duplicate" not in log.read_text()
    rows = re.findall(r"^(\w+)\{(.*)\}", text, re.MULTILINE)
    return [(name, dict(re.findall(r'(\w+)="([^"]*)"', labels))) for name, labels in rows]


def destination(labels: dict[str, str]) -> dict[str, str]:
    prefix = "consul_destination_"
    return {name.removeprefix(prefix): value for name, value in labels.items() if name.startswith(prefix)}


@pytest.mark.external
def test_the_tags_only_add_labels(tmp_path: Path) -> None:
    before = series_of(tmp_path, list(OWN_NAMES), [])
    after = series_of(tmp_path, list(OWN_NAMES), stats_tags(REGISTRATION, "dc1", None))
    kept = [(name, {key: text for key, text in labels.items() if not ADDED.match(key)}) for name, labels in after]
    assert kept == before
    by_label = {name.partition(".")[0].replace(":", "_"): labels for name, labels in OWN_NAMES.items()}
    for name, labels in after:
        assert destination(labels) == by_label[labels["envoy_cluster_name"]], (name, labels)


@pytest.mark.external
def test_consuls_name_of_a_peers_service_becomes_labels(tmp_path: Path) -> None:
    tags = stats_tags(REGISTRATION, "dc1", None, consul_names=True)
    series = dict(series_of(tmp_path, ["api.default.eu.external.id.consul"], tags))
    assert destination(series["envoy_cluster_upstream_rq_total"]) == {
        "service": "api",
        "namespace": "default",
        "peer": "eu",
        "routing_type": "external",
        "trust_domain": "id",
        "target": "api.default.eu",
        "full_target": "api.default.eu.external.id",
    }


def test_a_users_tag_replaces_any_with_the_same_label() -> None:
    tags = stats_tags(REGISTRATION, "dc1", ["consul_source_service=own", "consul.destination.service=x", "a", "a=2"])
    labels = [tag["tag_name"].replace(".", "_") for tag in tags]
    assert len(set(labels)) == len(labels)
    assert [tag["fixed_value"] for tag in tags[:4]] == ["own", "x", "1", "web"]
    assert stats_tags(REGISTRATION, "dc1", "canary")[0] == {"tag_name": "canary", "fixed_value": "1"}


@pytest.mark.parametrize(
    "overlay",
    [
        "stats_config:\n  stats_tags:\n  - tag_name: local_cluster\n    fixed_value: own",
        "{stats_config: {stats_tags: [{fixed_value: own, tag_name: 'local.cluster'}]}}",
        '{"statsConfig":{"statsTags":[{"tagName":"local_cluster","fixedValue":"own"}]}}',
    ],
)
def test_a_tag_in_envoys_own_arguments_replaces_ours(overlay: str) -> None:
    replaced, *others = stats_tags(REGISTRATION, "dc1", None)
    assert replaced["tag_name"] == "local_cluster"
    assert stats_tags(REGISTRATION, "dc1", None, envoy_arguments=["--config-yaml", overlay]) == others


def test_the_lower_case_copy_of_a_tag_replaces_none_of_the_users() -> None:
    tags = stats_tags(REGISTRATION, "dc1", ["Env=prod", "env=blue"])
    assert tags[:2] == [{"tag_name": "Env", "fixed_value": "prod"}, {"tag_name": "env", "fixed_value": "blue"}]
