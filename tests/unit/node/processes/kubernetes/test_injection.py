"""What the injector does to a pod, and how the sidecar runs the application's probes."""

import base64
import json
from dataclasses import replace
from typing import Any

import msgspec
import pytest
from aiohttp import web

from node.processes.kubernetes.annotations import PREFIX
from node.processes.kubernetes.injector import admit
from node.processes.kubernetes.mutation import Injection
from node.processes.kubernetes.objects import Pod
from node.processes.kubernetes.pod_settings import RESERVED_PORTS, SIDECAR_UID, AppProbe, PodSettings, Upstream
from node.processes.kubernetes.pod_status import injection_failure, unready_reason
from node.processes.kubernetes.probes import probe_app
from node.processes.kubernetes.redirection import rules_for
from proxy.redirect.rules import render
from raftstate.model.rows.ports import ServicePort

Json = dict[str, Any]
INJECTION = Injection("prod", "image", "/run")
PORTS = [{"containerPort": 53, "protocol": "UDP"}, {"containerPort": 8080}, {"containerPort": 9090, "name": "grpc"}]


def pod(annotations: Json | None = None, spec: Json | None = None, **container: Any) -> Json:
    own = {PREFIX + key: text for key, text in {"connect-inject": "true", **(annotations or {})}.items()}
    containers = [{"name": "app", "ports": PORTS, **container}]
    return {
        "metadata": {"annotations": own},
        "spec": {"serviceAccountName": "web", "containers": containers, **(spec or {})},
    }


def review(original: Json, injection: Injection = INJECTION) -> Json:
    response = admit({"request": {"uid": "1", "object": original}}, injection, {})
    return json.loads(msgspec.json.encode(response))["response"]


def injected(original: Json) -> tuple[Json, PodSettings]:
    result = json.loads(json.dumps(original))
    for operation in json.loads(base64.b64decode(review(original)["patch"])):
        _, section, name = operation["path"].split("/")
        result[section][name] = operation["value"]
    return result, msgspec.json.decode(result["spec"]["initContainers"][0]["env"][0]["value"], type=PodSettings)


def test_the_sidecar_precedes_init_containers_and_is_added_once() -> None:
    result, settings = injected(pod(spec={"initContainers": [{"name": "migrate"}]}))
    assert [item["name"] for item in result["spec"]["initContainers"]] == ["lictor-init", "lictor-sidecar", "migrate"]
    assert settings == PodSettings("prod", "web", 8080, expects_sidecar=True, declared_ports=settings.declared_ports)
    assert [(item.name, item.default) for item in settings.declared_ports] == [("port_8080", True), ("grpc", False)]
    assert "volumeMounts" not in result["spec"]["containers"][0], "the application must not reach the agent"
    for unchanged in (result, pod({"connect-inject": "false"})):
        assert review(unchanged) == {"uid": "1", "allowed": True, "warnings": []}


@pytest.mark.parametrize(
    ("annotations", "resources", "warning"),
    [
        ({}, {}, ""),
        ({"cpu-limit": "0.5", "memory-limit": "1G"}, {"limits": {"cpu": "0.5", "memory": "1G"}}, ""),
        ({"cpu-request": "50m", "memory-request": "2e8"}, {"requests": {"cpu": "50m", "memory": "2e8"}}, ""),
        ({"memory-limit": "100M"}, {"requests": {"memory": "100M"}, "limits": {"memory": "100M"}}, "is limited to"),
        ({"memory-limit": "1 GB"}, {}, "use a quantity"),
    ],
)
def test_annotations_set_the_resources_of_both_containers(annotations: Json, resources: Json, warning: str) -> None:
    defaults = {"requests": {"memory": "96Mi"}}
    original = pod({f"sidecar-proxy-{name}": text for name, text in annotations.items()})
    response = review(original, replace(INJECTION, resources=defaults))
    patch = {item["path"]: item["value"] for item in json.loads(base64.b64decode(response["patch"]))}
    assert [item["resources"] for item in patch["/spec/initContainers"]] == [defaults | resources] * 2
    assert [warning in text for text in response["warnings"]] == ([True] if warning else [])
    assert defaults == {"requests": {"memory": "96Mi"}}


def test_annotations_become_settings_and_rules() -> None:
    annotations = {
        "connect-service-port": "grpc:443, 8080",
        "connect-service-upstreams": "db:1, db:2:dc2, db.svc.dc3.dc:3, my-api.svc.eu.peer:4",
        "service-tags": r"a\,b, $(HOME)",
        "service-meta-team": "x",
        "service-weight": "5",
        "transparent-proxy-exclude-inbound-ports": "9100",
        "transparent-proxy-exclude-outbound-ports": "1000-2000",
        "transparent-proxy-exclude-outbound-cidrs": "10.0.0.0/8",
        "transparent-proxy-exclude-uids": "77",
    }
    result, settings = injected(pod(annotations))
    assert settings.ports == (ServicePort("grpc", 9090, True, 443), ServicePort("port-8080", 8080))
    clusters = (
        Upstream("db", 1),
        Upstream("db", 2, "dc2"),
        Upstream("db", 3, "dc3"),
        Upstream("my-api", 4, "peer:eu"),
    )
    assert (settings.port, settings.upstreams) == (9090, clusters)
    assert (settings.tags, settings.meta, settings.weight) == (("a,b", "$(HOME)"), {"team": "x"}, 5)
    assert "$" not in str(result["spec"]["initContainers"]), "Kubernetes would expand it"
    assert {"name": "MY_API_CONNECT_SERVICE_PORT", "value": "4"} in result["spec"]["containers"][0]["env"]
    for rule in ("tcp dport 9100", "tcp dport 1000-2000", "ip daddr 10.0.0.0/8", "meta skuid 77", "meta skuid 5995"):
        assert f"{rule} return" in render(rules_for(settings))
    assert review(pod(annotations))["warnings"] == []


def test_only_probes_that_reach_the_pod_are_rewritten() -> None:
    unchanged = {
        "startupProbe": {"exec": {"command": ["true"]}},
        "livenessProbe": {"tcpSocket": {"host": "a", "port": 1}},
    }
    probe = {"httpGet": {"scheme": "HTTPS", "path": "/up", "port": "grpc"}, "timeoutSeconds": 3}
    result, settings = injected(pod(readinessProbe=probe, **unchanged))
    (container,) = result["spec"]["containers"]
    assert settings.probes == {container["readinessProbe"]["httpGet"]["path"]: AppProbe("https", 9090, "/up", (), 3)}
    assert {name: container[name] for name in unchanged} == unchanged


def test_a_container_from_a_later_webhook_is_adapted_too() -> None:
    once, _ = injected(pod({"connect-service-upstreams": "db:1"}, readinessProbe={"tcpSocket": {"port": 8080}}))
    once["spec"]["containers"].append({"name": "late", "livenessProbe": {"tcpSocket": {"port": 8282}}})
    once["spec"]["initContainers"][1]["image"] = "mirror/image"
    twice, settings = injected(once)
    assert [probe.port for probe in settings.probes.values()] == [8080, 8282]
    assert [len(container["env"]) for container in twice["spec"]["containers"]] == [2, 2]
    assert twice["spec"]["initContainers"][1]["image"] == "mirror/image"
    assert "patch" not in review(twice)


@pytest.mark.parametrize("port", [*RESERVED_PORTS, 9999, 1234])
def test_a_later_container_cannot_use_the_sidecars_ports(port: int) -> None:
    annotations = {"connect-service-upstreams": "db:1234", "enable-metrics": "true", "prometheus-scrape-port": "9999"}
    once, _ = injected(pod(annotations))
    assert review(once)["allowed"]
    once["spec"]["containers"].append({"name": "late", "ports": [{"containerPort": port}]})
    assert f"late uses port {port}, which the sidecar needs" in review(once)["status"]["message"]


def test_a_later_container_with_the_sidecars_user_causes_a_warning() -> None:
    once, _ = injected(pod())
    once["spec"]["containers"].append({"name": "late", "securityContext": {"runAsUser": SIDECAR_UID}})
    response = review(once)
    assert response["allowed"]
    assert "late runs as the sidecar's user" in response["warnings"][0]


def test_a_namespaces_label_spares_pods_that_opt_out_or_cannot_have_a_sidecar() -> None:
    labeled = replace(INJECTION, by_default=True)
    bare = pod() | {"metadata": {}}
    assert "patch" not in review(bare)
    assert "patch" in review(bare, labeled)
    assert "patch" not in review(pod({"connect-inject": "false"}), labeled)
    bare["spec"]["hostNetwork"] = True
    assert review(bare, labeled)["warnings"] == ["this pod gets no sidecar, because it uses hostNetwork"]


def test_metrics_get_an_open_port_but_not_the_applications_own_annotations() -> None:
    original = pod({"enable-metrics": "true", "prometheus-scrape-port": "9999"})
    result, settings = injected(original)
    assert "tcp dport 9999 return" in render(rules_for(settings))
    assert result["metadata"]["annotations"]["prometheus.io/port"] == "9999"
    original["metadata"]["annotations"]["prometheus.io/port"] = "8080"
    assert injected(original)[0]["metadata"]["annotations"]["prometheus.io/port"] == "8080"
    assert not review(pod({"enable-metrics": "true", "prometheus-scrape-port": "8080"}))["allowed"]


def test_what_has_no_effect_gets_a_warning() -> None:
    (warning,) = review(pod({"enable-metrics-merging": "true"}))["warnings"]
    assert PREFIX + "enable-metrics-merging" in warning


def test_a_hook_runs_through_the_sidecar_at_a_path_that_cannot_be_guessed() -> None:
    original = pod(lifecycle={"preStop": {"httpGet": {"path": "/drain", "port": 8080}}})
    result, settings = injected(original)
    path = result["spec"]["containers"][0]["lifecycle"]["preStop"]["httpGet"]["path"]
    assert (settings.probes[path].port, settings.probes[path].target) == (8080, "/drain")
    assert path not in injected(original)[1].probes
    assert "patch" not in review(result)


@pytest.mark.parametrize(
    ("original", "reason"),
    [
        (pod(spec={"hostNetwork": True}), "hostNetwork"),
        (pod(spec={"securityContext": {"runAsUser": 5995}}), "sidecar's user"),
        (pod(spec={"initContainers": [{"name": "a", "securityContext": {"runAsUser": 5995}}]}), "sidecar's user"),
        (pod(ports=[{"containerPort": 20000}]), "port 20000"),
        (pod(readinessProbe={"tcpSocket": {"port": "missing"}}), "readinessProbe of app"),
        (pod(livenessProbe={"grpc": {"port": 80, "mode": "TLS"}}), "livenessProbe of app with grpc.mode"),
        (pod({"connect-inject": "yes"}), "true or false"),
        (pod({"transparent-proxy": "false"}), "transparent proxy"),
        (pod({"connect-service": "a,b"}), "one name"),
        (pod({"connect-service-port": "70000"}), "Invalid port"),
        (pod({"connect-service-port": "grpc,9090"}), "used twice"),
        (pod({"connect-service-upstreams": "prepared_query:q:1"}), "SERVICE:PORT"),
        (pod({"connect-service-upstreams": "db:8080"}), "in use"),
        (pod({"service-meta-a.b": "c"}), "invalid characters"),
        (pod({"transparent-proxy-exclude-uids": "root"}), "a user ID"),
        (pod({"transparent-proxy-exclude-outbound-cidrs": "10.0.0.1; flush ruleset"}), "CIDR"),
    ],
)
def test_a_pod_that_cannot_work_is_rejected_with_the_reason(original: Json, reason: str) -> None:
    response = review(original)
    assert (response["allowed"], reason in response["status"]["message"]) == (False, True), response


def test_a_probe_field_that_the_app_may_not_need_is_ignored_with_a_warning() -> None:
    original = pod(lifecycle={"preStop": {"httpGet": {"port": 80, "protocol": "HTTP2"}}})
    response = review(original)
    assert response["allowed"]
    assert [text for text in response["warnings"] if "preStop of app with httpGet.protocol, and ignores" in text]
    assert [probe.port for path, probe in injected(original)[1].probes.items() if path.endswith("preStop")] == [80]


async def test_an_http_probe_follows_the_kubelets_rules() -> None:
    async def respond(request: web.Request) -> web.Response:
        status = 400 if request.host.partition(":")[0] != "192.0.2.1" else int(request.query.get("status", 302))
        return web.Response(status=status, text="secret", headers={"Location": request.query.get("to", "")})

    runner = web.ServerRunner(web.Server(respond))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    port = runner.addresses[0][1]

    async def result(target: str) -> str:
        return await probe_app(AppProbe("http", port, target, timeout_s=60), "192.0.2.1", "127.0.0.1")

    try:
        assert [
            await result(path) for path in ("?status=204", "/?to=/?status=200", "/?to=http://other.invalid/")
        ] == [""] * 3
        assert await result("/?to=/?status=500") == "the application responded with status 500"
    finally:
        await runner.cleanup()
    assert "does not respond" in await result("/")


def test_a_crash_is_described_without_the_applications_own_message() -> None:
    def crashing(name: str) -> Pod:
        container = {
            "name": name,
            "state": {"waiting": {"reason": "CrashLoopBackOff", "message": "back-off 10s"}},
            "lastState": {"terminated": {"reason": "Error", "exitCode": 1, "message": "first\nlast\n"}},
        }
        return msgspec.convert({"status": {"initContainerStatuses": [container]}}, Pod)

    cause = "is in CrashLoopBackOff and exited with code 1 (Error)"
    assert (unready_reason(crashing("app")), injection_failure(crashing("app"))) == (f"container app {cause}", "")
    assert injection_failure(crashing("lictor-sidecar")) == f"container lictor-sidecar {cause}: last"
    terminating = {
        "metadata": {"deletionTimestamp": "now"},
        "status": {"conditions": [{"type": "Ready", "status": "True"}]},
    }
    assert unready_reason(msgspec.convert(terminating, Pod)) == "it is terminating"
