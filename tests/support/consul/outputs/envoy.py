"""Envoy's bootstrap, and the names and labels of its metrics.

Today's Envoy cannot use the xDS of Consul 1.7. So for Consul, an Envoy gets only the tags of Consul's bootstrap, and
static clusters with the names in Consul's discovery chains.
"""

import json
import re
import subprocess
import urllib.request
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from cli.commands.connect.envoy import find_binary
from tests.support.consul.outputs.agent import Agent, agent
from tests.support.consul.outputs.comparison import Deliberate, Recording, Subject
from tests.support.nodes.dev_agent import LICTOR, running
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until

Series = dict[str, str]
"""The labels that have a value, and ``__name__``."""

_SETTINGS = {
    "envoy_prometheus_bind_addr": "127.0.0.1:9102",
    "envoy_stats_bind_addr": "127.0.0.1:9103",
    "envoy_statsd_url": "udp://127.0.0.1:8125",
    "envoy_dogstatsd_url": "unix:///run/dogstatsd.sock",
    "envoy_stats_flush_interval": "7s",
    "envoy_stats_tags": ["canary", "Team=a=b", "zone=first", "zone=second", "local_cluster=own"],
    "envoy_extra_static_clusters_json": '{"name": "zipkin"}',
    "envoy_tracing_json": '{"http": {"name": "envoy.tracers.zipkin"}}',
}
_OVERRIDES = {"envoy_cluster_json": "{}", "envoy_listener_json": "{}"}
_RESOLVERS = {"shop": {"DefaultSubset": "v1", "Subsets": {"v1": {}}}, "old": {"Redirect": {"Service": "new"}}}
_UPSTREAMS = ("api", *_RESOLVERS)
_ROUTED_FROM = {"shop": "shop", "new": "old"}
"""By service: the upstream that is routed to it."""
_REQUESTS = "upstream_rq_total"
_SOURCE = {"service": "web", "namespace": "default", "partition": "default", "datacenter": "dc1"}


def record(program: Sequence[str], directory: Path) -> Recording:
    with agent(program, directory, {}) as server:
        for name, fields in _RESOLVERS.items():
            server.call("PUT", "config", {"Kind": "service-resolver", "Name": name, **fields})
        output = _register(server, _SETTINGS, _OVERRIDES)
        recording = {"warnings": [key for key in _OVERRIDES if key in output], **_settings_in(_bootstrap(server))}
        for case, config in (("metrics", {}), ("metrics: opt-in", {"envoy_metric_names": "consul"})):
            _register(server, config, {})
            recording[case] = _metrics(server)
    return recording


def _run(server: Agent, *words: str) -> subprocess.CompletedProcess[str]:
    command = [*server.program, *words]
    done = subprocess.run(command, env=server.environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done


def _register(server: Agent, config: dict[str, Any], upstream_config: dict[str, Any]) -> str:
    """Register ``web`` with its sidecar, and return the command's output."""
    app, sidecar, *ports = free_ports(2 + len(_UPSTREAMS))
    upstreams = [
        {"destination_name": name, "local_bind_port": port, "config": upstream_config}
        for name, port in zip(_UPSTREAMS, ports, strict=True)
    ]
    connect = {"sidecar_service": {"port": sidecar, "proxy": {"config": config, "upstreams": upstreams}}}
    file = server.directory / "web.json"
    file.write_text(json.dumps({"service": {"name": "web", "port": app, "connect": connect}}))
    done = _run(server, "services", "register", str(file))
    return done.stdout + done.stderr


def _bootstrap(server: Agent) -> Any:
    return json.loads(_run(server, "connect", "envoy", "-sidecar-for", "web", "-bootstrap").stdout)


def _settings_in(bootstrap: dict[str, Any]) -> Recording:
    """Return what the settings decide, in a form that does not depend on the version of Envoy's API."""
    static = bootstrap["static_resources"]
    fixed = [tag for tag in bootstrap["stats_config"]["stats_tags"] if "fixed_value" in tag]
    return {
        "node": {key: bootstrap["node"][key] for key in ("id", "cluster")},
        "tags": sorted([tag["tag_name"], tag["fixed_value"]] for tag in fixed),
        "sinks": [_sink_address(sink) for sink in bootstrap["stats_sinks"]],
        "flush interval": bootstrap["stats_flush_interval"],
        "tracing": bootstrap["tracing"],
        "clusters": sorted(cluster["name"] for cluster in static["clusters"]),
        "listeners": {item["address"]["socket_address"]["port_value"]: _routes(item) for item in static["listeners"]},
    }


def _config_of(extension: dict[str, Any]) -> Any:
    return next(extension[key] for key in ("config", "typed_config", "typedConfig") if key in extension)


def _sink_address(sink: dict[str, Any]) -> Any:
    address = _config_of(sink)["address"]
    return address.get("pipe") or [address["socket_address"][key] for key in ("address", "port_value")]


def _routes(listener: dict[str, Any]) -> Any:
    return _config_of(listener["filter_chains"][0]["filters"][0])["route_config"]["virtual_hosts"][0]["routes"]


def _metrics(server: Agent) -> dict[str, Series]:
    """Return the series that counts the requests to each upstream's service."""
    (port,) = free_ports(1)
    if server.program == LICTOR:
        flags = ["-http-addr", server.address, "-sidecar-for", "web", "-admin-port", str(port), "-drain", "1ms"]
        command = [*LICTOR, "connect", "envoy", *flags, "--"]
    else:
        command = [find_binary(""), "--disable-hot-restart", "--config-yaml", json.dumps(_stand_in(server, port))]
    log = server.directory / "envoy.log"
    with running(*command, "--concurrency", "1", log=log):
        found: dict[str, Series] = wait_until(lambda: _series(port), explain=log.read_text, ignoring=(OSError,))
    return found


def _stand_in(server: Agent, admin_port: int) -> dict[str, Any]:
    chains = [server.call("GET", f"discovery-chain/{name}")["Chain"] for name in _UPSTREAMS]
    names = [target["Name"] for chain in chains for target in chain["Targets"].values()]
    return {
        "admin": {"address": {"socket_address": {"address": "127.0.0.1", "port_value": admin_port}}},
        "static_resources": {"clusters": [{"name": name} for name in names]},
        "stats_config": _bootstrap(server)["stats_config"],
    }


def _series(port: int) -> dict[str, Series]:
    """Return nothing until all upstreams have a series."""
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/stats/prometheus", timeout=PATIENCE_S) as response:
        page = re.sub(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "ID", response.read().decode())
    found = {}
    for name, labels in re.findall(rf"^(envoy_cluster_\w*{_REQUESTS})\{{(.*)\}}", page, re.MULTILINE):
        if service := re.search("api|shop|new", name + labels):
            found[service[0]] = {"__name__": name, **dict(re.findall(r'(\w+)="([^"]+)"', labels))}
    return found if len(found) == len(_UPSTREAMS) else {}


def _current_labels(metrics: dict[str, Series]) -> dict[str, Series]:
    source = {f"consul_source_{name}": value for name, value in _SOURCE.items()}
    for series in metrics.values():
        series |= {
            name.replace("_", "_destination_", 1): series[name] for name in series if name.startswith("consul_")
        }
        series |= source
    return metrics


def _without_deprecated(metrics: dict[str, Series]) -> dict[str, Series]:
    deprecated = re.compile("consul_(?!source|destination)")
    return {
        service: {name: value for name, value in series.items() if not deprecated.match(name)}
        for service, series in metrics.items()
    }


def _own_names(metrics: dict[str, Series]) -> dict[str, Series]:
    for service, series in metrics.items():
        lacking = ["namespace", "datacenter", "routing_type", "trust_domain", "target", "full_target"]
        if upstream := _ROUTED_FROM.get(service):
            subset = series.pop("consul_destination_service_subset", "")
            first, *rest = filter(None, (subset, service, "default", "default", "dc1"))
            series["envoy_cluster_name"] = f"upstream_{upstream}|{first}"
            series["__name__"] = "_".join(("envoy_cluster", *rest, _REQUESTS))
        else:
            series["envoy_cluster_name"] = f"upstream_{service}"
        for name in lacking:
            del series[f"consul_destination_{name}"]
    return metrics


SUBJECT = Subject(
    "envoy",
    record,
    deliberate=(
        Deliberate(
            "Envoy's metrics of an upstream have Lictor's [names, and fewer labels](../tasks/envoy.md#metrics), "
            'unless you set `envoy_metric_names = "consul"`.',
            "Existing dashboards select by these names.",
            "metrics",
            _own_names,
        ),
        Deliberate(
            "Envoy's metrics lack the deprecated labels such as `consul_service`, as with `-omit-deprecated-tags`.",
            "Consul 1.9 has replaced them with `consul_destination_…`.",
            "metrics.*",
            _without_deprecated,
        ),
        Deliberate(
            "The metrics of Envoy's listeners have other prefixes, such as `upstream_api` and `inbound`. Of the "
            "`consul_upstream_…` labels, they have only `consul_upstream_service`.",
            "Envoy would close a listener's connections to change its prefix.",
        ),
        Deliberate(
            "A name with capitals in `envoy_stats_tags` also keeps its own spelling. A repeated name is dropped.",
            "Existing dashboards use that spelling, and Envoy uses only the first tag of each name.",
            "tags",
            lambda tags: sorted([["Team", "a=b"], *(tag for tag in tags if tag != ["zone", "second"])]),
        ),
        Deliberate(
            "In Envoy's bootstrap, the agent's cluster is not called `local_agent`.",
            "Existing dashboards select by Lictor's name for it.",
            "clusters",
            lambda names: sorted(name.replace("local_agent", "lictor_agent") for name in names),
        ),
        Deliberate(
            "`envoy_cluster_json`, `envoy_listener_json` and `envoy_bootstrap_json_tpl` have no effect. Writing them "
            "warns.",
            "They refer to the names of Consul's resources, and would replace the settings that enforce revocations.",
            "warnings",
            lambda _: list(_OVERRIDES),
        ),
    ),
    only_in_old_consul=(
        Deliberate(
            "Both listeners for metrics share one cluster.",
            "`containsSelfAdminCluster` prevents the duplicate.",
            "clusters",
            lambda names: sorted(set(names)),
        ),
        Deliberate(
            "The bootstrap has the `consul.source` tags.",
            "`generateStatsTags` adds them.",
            "tags",
            lambda tags: sorted([*tags, *([f"consul.source.{name}", value] for name, value in _SOURCE.items())]),
        ),
        Deliberate(
            "Metrics have the `consul_source` and `consul_destination` labels.",
            "`resourceTagSpecifiers` repeats each older pattern under a new name.",
            "metrics.*",
            _current_labels,
        ),
    ),
)
