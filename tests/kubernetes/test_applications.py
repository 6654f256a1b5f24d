"""The applications of ``shapes.yaml`` behave alike in ``shop``, which has the label, and in ``plain``."""

import json
from collections import Counter
from pathlib import Path

import pytest

from tests.kubernetes.cluster import HOST_IP, Cluster, wait_for
from tests.kubernetes.images import LICTOR, PYTHON, postgres_directory
from tests.kubernetes.site import APP, Json, Site, listed, resource, service
from tests.support.apps import deployed_app

pytestmark = pytest.mark.timeout(900)
with_and_without_sidecars = pytest.mark.parametrize("namespace", ["plain", "shop"])

REFUSED = {"!ConnectionRefusedError"}
WEB = {"web-stable:8080", "web-canary:8080"}
HELLO = "Hello from echo-server on port 9000!"
SETUP = "lictor kubernetes setup -cluster prod -namespaces shop,other,strict"


def deployment(name: str, **container: object) -> Json:
    labels = {"app": name}
    spec = {"containers": [{"name": "app", "image": PYTHON, "command": APP, **container}]}
    template = {"metadata": {"labels": labels}, "spec": spec}
    return resource("Deployment", name, spec={"selector": {"matchLabels": labels}, "template": template})


@pytest.fixture(scope="module")
def installed(kubernetes: Cluster) -> Site:
    if postgres_directory() is None:
        pytest.skip("needs postgresql")
    site = Site(kubernetes)
    site.sh(f"""
        lictor setup server -bind {HOST_IP}
        for name in shop other strict plain; do kubectl create namespace $name; done
        {SETUP} >values.yaml
        helm install lictor packaging/chart -n lictor -f values.yaml --wait \\
            --set image={LICTOR},injector.sidecarMetrics=true,injector.replicas=1,sync.replicas=1
        kubectl label namespace shop other strict lictor-injection=enabled

        PORT=9000 python3 examples/echo_server.py &
        mkdir www; echo legacy >www/index.html; busybox httpd -p {HOST_IP}:9001 -h www
        lictor services add db -port 9000
        lictor services add caller -upstream web_shop:21101
        for name in shop/default shop/canary db; do lictor intentions create shop/default $name; done
        lictor intentions create caller '*'
    """)
    site.wait_for_injector()
    for namespace in ("shop", "plain"):
        site.kubectl("create", "-f-", namespace=namespace, stdin=Path(__file__).with_name("shapes.yaml").read_text())
    for namespace in ("shop", "plain"):
        for name in ("client", "web-stable", "web-canary", "postgres"):
            site.wait_ready(name, namespace)
    return site


def test_the_label_adds_sidecars_which_keep_no_privileges(site: Site) -> None:
    assert site.get("pods", "-l", "!lictor-injected")["items"] == []
    assert site.get("pods", "-l", "lictor-injected", namespace="plain")["items"] == []
    status = site.kubectl("exec", "client", "-c", "lictor-sidecar", "--", "cat", "/proc/1/status")
    assert "Uid:\t5995\t5995\t5995\t5995" in status
    assert "CapPrm:\t0000000000000000" in status


@with_and_without_sidecars
def test_a_service_spans_accounts_and_nodes(site: Site, namespace: str) -> None:
    site.reaches("web", WEB, namespace)


@with_and_without_sidecars
def test_a_pod_has_several_ports_and_services(site: Site, namespace: str) -> None:
    site.reaches("web:9000", {"web-stable:8083", "web-canary:8083"}, namespace)
    site.reaches("canary-admin", {"web-canary:8083"}, namespace)
    site.reaches(f"{site.address_of('web-canary', namespace)}:8083", {"web-canary:8083"}, namespace)


@with_and_without_sidecars
def test_session_affinity_keeps_a_client_at_one_pod(site: Site, namespace: str) -> None:
    site.reaches("web", WEB, namespace)
    wait_for(lambda: site.results("get", "sticky", namespace=namespace) <= WEB, "the Service")
    (only,) = site.results("get", "sticky", 40, namespace)
    assert only in WEB


@with_and_without_sidecars
def test_the_members_of_a_stateful_set_meet_before_they_are_ready(site: Site, namespace: str) -> None:
    site.rollout("statefulset/member", namespace)
    for name in ("member-0", "member-1"):
        site.reaches(f"{name}.members:7000", {name}, namespace)
        site.reaches(f"{name}.members:7002", {name}, namespace)  # no Service names this port
        assert site.results("connect", f"{name}.members:7001", namespace=namespace) == REFUSED


@with_and_without_sidecars
def test_a_job_waits_for_postgresql_which_asks_for_its_password(site: Site, namespace: str) -> None:
    def log_of(container: str) -> str:
        return site.kubectl("logs", "job/migrate", "-c", container, namespace=namespace)

    site.kubectl("patch", "job/migrate", "-p", json.dumps({"spec": {"suspend": False}}), namespace=namespace)
    wait_for(lambda: log_of("wait").count("waiting") >= 2, "the loop to wait")
    assert "open" not in log_of("wait")
    site.run_in("postgres", "touch", "/tmp/start", namespace=namespace)
    site.kubectl("wait", "--for=condition=complete", "--timeout=180s", "job/migrate", namespace=namespace)
    assert "42" in log_of("app").split()
    with pytest.raises(AssertionError, match="password authentication failed"):
        site.run_in("client", "psql", "postgresql://app:wrong@postgres/postgres", "-c", "", namespace=namespace)


@with_and_without_sidecars
def test_only_open_ports_accept_connections(site: Site, namespace: str) -> None:
    site.reaches(f"{HOST_IP}:9001", {"legacy"}, namespace)
    assert site.results("connect", f"{HOST_IP}:9002", namespace=namespace) == REFUSED
    site.create(service("empty"), namespace=namespace)
    wait_for(lambda: site.results("connect", "empty:80", namespace=namespace) == REFUSED, "a refusal")


def test_a_host_calls_a_service_on_both_nodes(site: Site) -> None:
    wait_for(lambda: {site.call("127.0.0.1:21101", "host") for _ in range(6)} == WEB, "both pods")
    assert "web_shop is not registered" not in site.lictor("status")


def test_2000_lookups_with_a_and_aaaa_in_parallel_all_succeed(site: Site) -> None:
    """The sidecar forwards the Service's name, so its own queries compete for the same source ports."""
    (addresses,) = site.results("resolve", "db.service.consul")
    assert [":" in address for address in addresses.split()] == [False, True]
    output = site.run_in("client", "python3", "/examples/client.py", "resolve", "2000", "db.service.consul", "web")
    assert json.loads(output) == {addresses: 2000, site.get("service/web")["spec"]["clusterIP"]: 2000}


def test_equal_names_in_two_namespaces_stay_apart(site: Site) -> None:
    spec = {"containers": [{"name": "app", "image": PYTHON, "command": APP}]}
    site.create(resource("Pod", "client", {"labels": {"app": "web"}}, spec=spec), service("web"), namespace="other")
    site.wait_ready("client", "other")
    site.reaches("web.other", REFUSED)
    assert site.results("get", "web.shop", 4, "other") == REFUSED
    site.sh("lictor intentions create shop/default other/default")
    site.reaches("web.other", {"client:8080"})
    assert site.results("get", "web", 20) <= WEB
    site.kubectl("delete", "pod/client", "--wait=false", namespace="other")


def test_status_names_a_caller_without_a_sidecar_and_permissive_mode_admits_it(site: Site) -> None:
    def status_after_a_call() -> str:
        assert "web-canary:8083" not in site.results("get", "canary-admin.shop", namespace="plain")
        status = site.lictor("status")
        assert "rejects connections to port 8083 from pod plain/client" in status, status
        return status

    assert 'MutualTLSMode = "permissive"' in wait_for(status_after_a_call, "the finding")
    defaults = {"Kind": "service-defaults", "Name": "k8s_shop_canary"}
    site.api("config", {"Kind": "mesh", "AllowEnablingPermissiveMutualTLS": True})
    site.api("config", defaults | {"MutualTLSMode": "permissive"})
    site.reaches("canary-admin.shop", {"web-canary:8083"}, "plain")
    wait_for(lambda: "pod plain/client" not in site.lictor("status"), "the finding to end")
    site.api("config", defaults)


def test_a_sidecars_metrics_are_where_prometheus_looks_for_them(site: Site) -> None:
    site.reaches("web", WEB)
    port = site.get("pod/web-canary")["metadata"]["annotations"]["prometheus.io/port"]
    url = f"http://{site.address_of('web-canary')}:{port}"
    assert 'lictor_handshakes_total{direction="inbound"' in site.sh(f"curl -sS --fail {url}/metrics")
    assert site.sh(f"curl -sS -o /dev/null -w '%{{http_code}}' {url}/stats") == "404"


def test_a_rejection_by_pod_security_is_explained(site: Site) -> None:
    remedy = "kubectl label --overwrite namespace strict pod-security.kubernetes.io/enforce=privileged"
    manifest = listed([resource("Pod", "web", **deployment("web")["spec"]["template"])])
    create = ("kubectl", "create", "--namespace=strict", "--dry-run=server", "-f-")
    site.sh(remedy.replace("privileged", "baseline"))
    assert site.sh(SETUP).count("Pod Security in the namespace") == 1
    wait_for(lambda: remedy in site.cluster.host(*create, stdin=manifest, check=False).stderr, "the warning")
    site.create(deployment("web"), namespace="strict")
    wait_for(lambda: remedy in site.kubectl("describe", "replicasets", namespace="strict"), "the event")
    site.kubectl("delete", "deployment/web", namespace="strict")
    site.sh(remedy)
    wait_for(lambda: site.cluster.host(*create, stdin=manifest), "the pod to be admitted")


def test_a_selector_switch_fails_no_request_in_flight(site: Site) -> None:
    """The pods have different accounts, and declare no port: only the Service makes their sidecars list it."""

    def script_pod(name: str, account: str, *arguments: str) -> Json:
        command = ["python3", "-c", Path(deployed_app.__file__).read_text(), *arguments]
        containers = [{"name": "app", "image": PYTHON, "command": command}]
        spec = {"serviceAccountName": account, "terminationGracePeriodSeconds": 1, "containers": containers}
        return resource("Pod", name, {"labels": {"app": name}}, spec=spec)

    def results() -> list[str]:
        return site.kubectl("logs", "buyer", "-c", "app").splitlines()

    site.sh("lictor intentions create shop/canary db")
    for name, account in (("blue", "default"), ("green", "canary")):
        site.create(script_pod(name, account, "serve", name, "8080", "db.service.consul:9000"))
    site.create(service("orders", selector={"app": "blue"}))
    site.wait_ready("green")
    assert site.responds("orders") == "blue"
    site.create(script_pod("buyer", "default", "load", "orders:80", "3"))
    wait_for(results, "the first response")
    site.kubectl("set", "selector", "service/orders", "app=green")
    wait_for(lambda: results()[-8:] == ["green"] * 8, "the switch")
    counts = Counter(results())
    site.kubectl("delete", "service/orders", "pod/buyer", "pod/blue", "pod/green")
    print("responses during the selector switch:", dict(counts))
    assert counts.keys() == {"blue", "green"}


def test_a_rollout_works_without_catalog_sync(site: Site) -> None:
    def reaches_only_pod() -> str:
        pods = site.get("pods", "-l", "app=cart")["items"]
        assert len(pods) == 1
        name = pods[0]["metadata"]["name"]
        assert site.results("get", "cart", 4) == {f"{name}:8080"}
        return name

    site.create(deployment("cart"), service("cart"))
    old = wait_for(reaches_only_pod, "the first pod")
    site.kubectl("scale", "deployment/lictor-sync", "--replicas=0", namespace="lictor")
    try:
        assert "Rollouts work" in site.status_says("catalog sync of the Kubernetes cluster prod is not running")
        site.kubectl("rollout", "restart", "deployment/cart")
        wait_for(lambda: reaches_only_pod() != old, "the second pod")
    finally:
        site.kubectl("scale", "deployment/lictor-sync", "--replicas=1", namespace="lictor")
    site.kubectl("delete", "deployment/cart", "--wait=false")


def test_the_agents_watches_have_had_no_errors(site: Site) -> None:
    """By now, several watches have ended with a bookmark."""
    log = site.kubectl("logs", "-l", "app.kubernetes.io/name=lictor-agent", "--tail=-1", namespace="lictor")
    assert "ready: node=prod-node-2" in log
    assert "unexpected response" not in log


def test_first_calls_work_without_the_agents(site: Site) -> None:
    """The pod has made no call before."""
    with site.agents_stopped():
        assert site.call("web", "web-stable") in WEB
        assert site.call("canary-admin", "web-stable") == "web-canary:8083"
        assert site.call("member-1.members:7000", "web-stable") == "member-1"
        assert site.call("db.service.consul", "web-stable") == HELLO
