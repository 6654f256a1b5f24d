"""The chart on a real cluster, beside a host. The tests share both, and each has names of its own."""

import json
from contextlib import ExitStack

import pytest

from tests.kubernetes.cluster import HOST_IP, Cluster, wait_for
from tests.kubernetes.images import PYTHON
from tests.kubernetes.site import (
    AGENT,
    APP,
    PORTS,
    READY,
    SYNC_NODE,
    Json,
    Site,
    listed,
    manual,
    pod,
    resource,
    service,
    template,
)

pytestmark = pytest.mark.timeout(900)

HELLO = "Hello from echo-server on port {}!"
TO_WEB, TO_PROBED, TO_TICKER = "127.0.0.1:21101", "127.0.0.1:21102", "127.0.0.1:21103"
"""The upstreams of the service ``caller`` on the host."""
SYNC = "deployment/lictor-sync"
PINNED = ("web", "client", "ticker", "moving", "probed", "batch", "doomed", "pending")
"""These accounts have their own names as identities, like services on hosts."""
PINS = " ".join(f"-pin shop/{name}={name}" for name in PINNED)


def _deploy(site: Site) -> None:
    """On the host: ``db`` and ``caller`` in the mesh, and ``legacy`` outside. In pods: ``web`` and ``client``."""
    web = template("web", {"service-tags": "blue"}, command=APP, ports=PORTS, readinessProbe=READY)
    site.create(
        resource("ServiceAccount", "web"),
        resource(
            "Deployment", "web", spec={"replicas": 2, "selector": {"matchLabels": {"app": "web"}}, "template": web}
        ),
        service("web"),
        *pod("client", template("client", {"connect-service-upstreams": "db:7000"})),
    )
    site.sh(f"""
        PORT=9000 python3 examples/echo_server.py &
        lictor services add db -port 9000 -tag kubernetes
        lictor services add caller -upstream web:21101 -upstream probed:21102 -upstream ticker:21103
        mkdir www; echo legacy >www/index.html; busybox httpd -p {HOST_IP}:9001 -h www
        lictor services register -name legacy -port 9001 -tag kubernetes
    """)
    for source, destination in (("caller", "*"), ("client", "*"), ("batch", "db")):
        site.api(f"connect/intentions/exact?source={source}&destination={destination}", {"Action": "allow"})
    site.rollout("deployment/web")
    site.wait_ready("client")


@pytest.fixture(scope="module")
def installed(kubernetes: Cluster) -> Site:
    site = Site(kubernetes)
    site.sh(f"lictor setup server -bind {HOST_IP}")
    installation, *_ = manual("tasks/kubernetes.md")
    assert "1 server, 2 client agents" in site.sh(installation)
    site.sh(f"lictor kubernetes setup -cluster prod -namespaces shop {PINS}")
    site.wait_for_injector()
    _deploy(site)
    return site


def test_the_readme_example_runs_in_both_directions_by_the_manual(site: Site) -> None:
    _, server_in_pod, client_on_host, reverse, _ = manual("tasks/kubernetes.md")
    site.sh(server_in_pod)
    assert HELLO.format(8080) in wait_for(lambda: site.sh(client_on_host), "the client")
    assert [row["Meta"]["k8s-namespace"] for row in site.instances("echo-server_shop")] == ["shop"]
    cluster_ip = site.get("service/echo-server")["spec"]["clusterIP"]
    wait_for(lambda: cluster_ip in str(site.api("internal/kubernetes/services")), "the ClusterIP to be assigned")

    assert f"Client received: {HELLO.format(8080)}" in site.sh(reverse)
    wait_for(lambda: not site.api("catalog/service/k8s_shop_echo-server"), "the pod's end")
    wait_for(lambda: cluster_ip not in str(site.api("internal/kubernetes/services")), "the ClusterIP to be released")


@pytest.mark.smoke
def test_pods_and_hosts_call_each_other_until_an_intention_denies_it(site: Site) -> None:
    site.create(*pod("ticker", template("ticker", command=["python3", "/examples/echo_server.py"], ports=PORTS)))
    cluster_ip = site.get("service/web")["spec"]["clusterIP"]
    for address in ("web", "web.shop.svc.cluster.local", cluster_ip, "web.service.consul", "blue.web.service.consul"):
        assert site.responds(address).startswith("web-")
    for address in ("db.service.consul:9000", "127.0.0.1:7000"):
        assert site.responds(address) == HELLO.format(9000)
    assert site.run_in("client", "sh", "-c", "echo $DB_CONNECT_SERVICE_PORT") == "7000"
    assert site.responds(TO_WEB, "host").startswith("web-")
    transparent = "lictor connect -register -name caller -id caller-2 -transparent -- curl -sS"
    assert site.sh(f"{transparent} {cluster_ip} web.service.consul").count(":8080") >= 2

    for row in site.instances("web"):
        assert row["Meta"]["pod-uid"], "sync must not register injected pods again"
        with pytest.raises(AssertionError, match="curl"):
            site.call(f"{row['Address']}:8080", "host")

    site.responds(TO_TICKER, "host")
    with ExitStack() as stack:
        calls = [(TO_TICKER, "host"), ("db.service.consul", "client")]
        outputs = [stack.enter_context(site.echo_client("hold", *call)) for call in calls]
        wait_for(lambda: all(path.read_text() == "holding\n" for path in outputs), "open connections")
        for source, destination in (("caller", "ticker"), ("client", "db")):
            site.api(f"connect/intentions/exact?source={source}&destination={destination}", {"Action": "deny"})
        wait_for(lambda: all("ended" in path.read_text() for path in outputs), "the connections to be closed")
    assert "client => db" in site.lictor("why", "client", "db")
    site.api("connect/intentions/exact?source=client&destination=db", {"Action": "allow"})
    site.kubectl("delete", "pod/ticker", "--wait=false")


def test_a_service_stays_reachable_while_its_pods_get_sidecars(site: Site) -> None:
    probe = {
        "exec": {"command": ["python3", "-c", "open('/dev/shm/ready')"]},
        "periodSeconds": 1,
        "timeoutSeconds": 10,
    }
    injected = template("moving", command=APP, ports=PORTS, readinessProbe=probe)
    plain = pod("moving-plain", template("moving", inject=False, command=APP, ports=PORTS))
    site.create(*plain, resource("Pod", "moving-injected", **injected), service("moving"))
    wait_for(lambda: site.api("catalog/service/moving-sidecar-proxy"), "the sidecar")
    wait_for(lambda: "moving-injected" in site.kubectl("get", "endpointslices", "-o=json"), "the unready endpoint")
    site.responds("moving")
    assert {site.call("moving") for _ in range(5)} == {"moving-plain:8080"}

    wait_for(lambda: not site.run_in("moving-injected", "python3", "-c", "open('/dev/shm/ready', 'w')"), "the app")
    wait_for(lambda: site.call("moving") == "moving-injected:8080", "calls through the mesh")
    site.kubectl("delete", "service/moving", "pod/moving-plain", "pod/moving-injected", "--wait=false")


def test_calls_to_a_cluster_ip_follow_a_splitter_and_are_counted_by_service(site: Site) -> None:
    wait_for(lambda: len(site.instances("web")) == 2, "both pods")
    first, second = (row["Meta"]["pod-name"] for row in site.instances("web"))
    site.kubectl("label", f"pod/{first}", "version=v1")
    site.kubectl("label", f"pod/{second}", "version=v2")
    site.create(service("split", selector={"app": "web"}))
    entries: Json = {
        "service-defaults": {"Protocol": "http"},
        "service-resolver": {
            "Subsets": {name: {"Filter": f"Service.Meta.version == {name}"} for name in ("v1", "v2")}
        },
        "service-splitter": {"Splits": [{"Weight": 100, "ServiceSubset": "v2"}]},
    }
    for kind, fields in entries.items():
        site.api("config", {"Kind": kind, "Name": "split_shop", **fields})

    def is_counted() -> bool:
        assert site.results("get", "split", 20) == {f"{second}:8080"}
        subsets = [row["Name"] for row in site.api("mesh/breakdown/split_shop")["Subsets"] if row["P99Ms"]]
        services = [row["Name"] for row in site.api("mesh/traffic")["KubernetesServices"]]
        return "v2" in subsets and "split_shop" in services

    wait_for(is_counted, "calls that reach only v2, and their figures")
    site.kubectl("delete", "service/split")
    for kind in reversed(entries):
        site.sh(f"lictor config delete -kind {kind} -name split_shop")


def test_a_rolling_update_and_an_agent_restart_lose_no_call(site: Site) -> None:
    def pods() -> set[str]:
        return {row["ServiceMeta"]["pod-name"] for row in site.api("catalog/service/web")}

    def served_by(names: set[str]) -> bool:
        latest = [set(path.read_text().split()[-300:]) for path in outputs]
        return all({f"{name}:8080" for name in names} <= words for words in latest)

    site.responds("web")
    site.responds(TO_WEB, "host")
    old = pods()
    with ExitStack() as stack:
        outputs = [
            stack.enter_context(site.echo_client("load", *call)) for call in ((TO_WEB, "host"), ("web", "client"))
        ]
        wait_for(lambda: served_by(old), "calls to the old pods")
        site.kubectl("rollout", "restart", "deployment/web")
        site.rollout("deployment/web")
        wait_for(lambda: not pods() & old, "the old pods to be deregistered")
        wait_for(lambda: served_by(pods()), "calls to the new pods")

        site.kubectl("rollout", "restart", AGENT, namespace="lictor")
        site.rollout(AGENT, "lictor")
        wait_for(
            lambda: all(len(row["Checks"]) == str(row).count("'passing'") for row in site.api("health/connect/web")),
            "health",
        )
        wait_for(lambda: "reconnected" in site.kubectl("logs", "client", "-c", "lictor-sidecar"), "the sidecar")
        counts = [len(path.read_text().splitlines()) for path in outputs]
        wait_for(
            lambda: all(
                len(path.read_text().splitlines()) > count + 50 for path, count in zip(outputs, counts, strict=True)
            ),
            "calls",
        )
    for path in outputs:
        assert [line for line in path.read_text().splitlines() if " web-" not in line] == []
    assert len(site.instances("web")) == 2


def test_probes_report_the_application_and_unready_pods_get_no_calls(site: Site) -> None:
    def ready() -> dict[str, bool]:
        return {item["name"]: item["ready"] for item in site.get("pod/probed")["status"]["containerStatuses"]}

    header = [{"name": "X-Probe", "value": "$(KEPT)"}]
    actions = {
        "app": {"httpGet": {"path": "/health", "port": "http", "httpHeaders": header}},
        "tcp": {"tcpSocket": {"port": 8081}},
        "grpc": {"grpc": {"port": 8082}},
    }
    timing = {"periodSeconds": 1, "timeoutSeconds": 10, "failureThreshold": 1}
    ports = [*PORTS, {"containerPort": 8083, "name": "admin"}]
    fields = template("probed", {"connect-service-port": "http,admin:9999"}, command=[*APP, "all"], ports=ports)
    containers = fields["spec"]["containers"]
    containers += [{"name": name, "image": PYTHON} for name in ("tcp", "grpc")]
    for container in containers:
        container["readinessProbe"] = actions[container["name"]] | timing
    fields["spec"]["nodeName"] = "node-1"
    site.create(*pod("probed", fields))
    site.wait_ready("probed")
    assert site.responds(TO_PROBED, "host") == "probed:8080"
    assert site.responds("probed.service.consul:9999") == "probed:8083"

    for container, file in (("app", "http"), ("tcp", "tcp"), ("grpc", "grpc")):
        site.run_in("probed", "touch", f"/tmp/{file}")
        wait_for(lambda: ready() == {name: name != container for name in actions}, f"the {file} probe to fail")  # noqa: B023
        cause = f"pod shop/probed on prod-node-1 is not ready: container {container} fails its readiness probe"
        assert "kubectl describe pod -n shop probed" in site.status_says(cause)
        assert cause in site.lictor("why", "caller", "probed")
        with pytest.raises(AssertionError, match="curl"):  # although the application would respond
            site.call(TO_PROBED, "host")
        site.run_in("probed", "rm", f"/tmp/{file}")
        site.responds(TO_PROBED, "host")
    site.kubectl("delete", "pod/probed", "--wait=false")


def test_a_job_and_its_init_container_call_the_mesh(site: Site) -> None:
    call = {
        "command": ["python3", "/examples/echo_client.py"],
        "env": [{"name": "BACKEND_ADDR", "value": "db.service.consul"}],
    }
    fields = template("batch", **call)
    fields["spec"] |= {"restartPolicy": "Never", "initContainers": [{"name": "first", "image": PYTHON, **call}]}
    site.create(
        resource("ServiceAccount", "batch"), resource("Job", "batch", spec={"backoffLimit": 0, "template": fields})
    )
    site.kubectl("wait", "--for=condition=complete", "--timeout=180s", "job/batch")
    (done,) = site.get("pods", "-l", "app=batch")["items"]
    for container in ("first", "app"):
        assert HELLO.format(9000) in site.kubectl("logs", "job/batch", "-c", container)
    assert [item["state"]["terminated"]["exitCode"] for item in done["status"]["initContainerStatuses"]] == [0, 0, 0]
    name = f"shop/{done['metadata']['name']}"
    wait_for(lambda: not site.api("catalog/service/batch") and not site.tokens_of(name), "the completed pod's end")


def test_nothing_remains_after_a_forced_deletion_even_while_the_agent_is_down(site: Site) -> None:
    def remains() -> list[str]:
        return [id for id in site.api("catalog/node/prod-node-1")["Services"] if id.startswith("doomed")]

    account, doomed = pod("doomed", template("doomed"))
    doomed["spec"]["nodeName"] = "node-1"
    site.create(account, doomed)
    site.wait_ready("doomed")
    (token,), instances = site.tokens_of("shop/doomed"), remains()
    assert len(instances) == 2
    site.kubectl("delete", "pod/doomed", "--force")
    wait_for(lambda: not remains() and not site.tokens_of("shop/doomed"), "the cleanup")

    site.create(doomed)
    site.wait_ready("doomed")
    (token,), instances = site.tokens_of("shop/doomed"), remains()
    with site.agents_stopped():
        site.kubectl("delete", "pod/doomed", "--force")
        site.create(doomed)  # as a StatefulSet would
        assert (remains(), site.tokens_of("shop/doomed")) == (instances, [token])
    site.wait_ready("doomed")
    wait_for(
        lambda: not set(remains()) & set(instances) and token not in site.tokens_of("shop/doomed"), "the cleanup"
    )
    (token,) = site.tokens_of("shop/doomed")
    assert len(remains()) == 2

    site.sh(f"lictor acl token delete -id {token}")
    wait_for(lambda: site.tokens_of("shop/doomed") and site.instances("doomed-sidecar-proxy"), "a new login")
    site.kubectl("delete", "pod/doomed", "--force")


def test_a_service_account_in_an_unlisted_namespace_gets_no_identity(site: Site) -> None:
    def injected(fields: Json) -> Json:
        manifest = listed([resource("Pod", "db", **fields)])
        return json.loads(site.kubectl("create", "--dry-run=server", "-o=json", "-f-", stdin=manifest))

    def log_in(*arguments: str) -> str:
        jwt = site.kubectl("create", "token", "client", *arguments)
        site.sh(f"echo {jwt} >pod.jwt")
        return site.lictor(
            "login", "-method", "k8s-prod", "-bearer-token-file", "pod.jwt", "-token-sink-file", "pod.token"
        )

    site.create(resource("ServiceAccount", "db"))
    site.kubectl("create", "namespace", "unlisted")
    copy = injected(template("db"))["spec"]
    site.create(
        resource("ServiceAccount", "db"), resource("Pod", "db", spec=copy), service("db"), namespace="unlisted"
    )
    status = site.status_says("pod unlisted/db cannot join the mesh: container lictor-sidecar")
    assert "no binding rule" in status
    assert site.tokens_of("unlisted/db") == []
    assert [row["Node"] for row in site.api("catalog/service/db")] == ["host-1"]
    site.kubectl("delete", "namespace", "unlisted", "--wait=false")

    assert "audience" in log_in("--bound-object-kind=Pod", "--bound-object-name=client")
    assert "does not name a pod" in log_in("--audience=lictor")
    on_host_network = template("db")
    on_host_network["spec"]["hostNetwork"] = True
    with pytest.raises(AssertionError, match="cannot join the mesh: it uses hostNetwork"):
        injected(on_host_network)


def test_status_and_why_explain_mistakes_in_kubernetes(site: Site) -> None:
    pending = template("pending")
    pending["spec"]["nodeSelector"] = {"no": "node"}
    site.create(
        *pod("pending", pending), *pod("plain", template("plain", inject=False, command=APP)), service("plain")
    )
    cause = "pod shop/pending cannot join the mesh: it cannot be scheduled"
    site.status_says(cause)
    assert cause in site.lictor("why", "client", "pending")

    assert site.responds("plain") == "plain:8080"
    wait_for(lambda: site.instances("plain"), "the Service in the catalog")
    assert "the calls leave the mesh" in site.lictor("why", "client", "plain")
    assert "pod shop/plain on k8s-sync-prod has no sidecar" in site.lictor("why", "plain", "web")

    def select(name: str) -> None:
        site.kubectl(
            "set", "selector", "service/lictor-injector", f"app.kubernetes.io/name={name}", namespace="lictor"
        )

    warnings = {"_node_warning:injector", "_node_warning:pods:pending"}
    select("none")  # much faster than stopping and starting its pods
    try:
        site.status_says("the sidecar injector is down")
        assert site.synced_rows().keys() >= warnings
    finally:
        select("lictor-injector")
        site.kubectl("delete", "pod/pending", "pod/plain", "service/plain", "--wait=false")
    wait_for(lambda: not site.synced_rows().keys() & warnings, "the warnings to end")
    wait_for(lambda: not site.api("catalog/service/plain"), "the Service's end")


def _wait_for_comparison(site: Site, count: int = 1) -> None:
    """Wait until sync has read all of its rows again, and has then had the time for a heartbeat."""
    for method, path, more in (
        ("GET", r"/v1/catalog/node-services/\S+", count),
        ("PUT", r"/v1/agent/check/update/\S+", 3),
    ):
        target = site.agent_requests(method, path) + more
        wait_for(lambda: site.agent_requests(method, path) >= target, path)  # noqa: B023


def test_sync_deletes_nothing_when_it_or_the_api_server_restarts(site: Site) -> None:
    def exported() -> dict[str, str]:
        items = site.get(
            "services,endpointslices", "-l", "app.kubernetes.io/managed-by=lictor-sync", namespace="lictor"
        )
        return {item["metadata"]["name"]: item["metadata"]["resourceVersion"] for item in items["items"]}

    annotations = {"service-name": "basket", "service-tags": "a,b", "service-meta-team": "x", "service-weight": "3"}
    site.create(
        *pod("cart", template("cart", inject=False, command=APP, ports=PORTS, readinessProbe=READY)),
        service("cart", annotations),
        service("cart-hidden", {"service-sync": "false"}, selector={"app": "cart"}),
        service("cart-node", type="NodePort", selector={"app": "cart"}),
    )
    (row,) = wait_for(lambda: site.instances("basket"), "the Service in the catalog")
    assert (row["Tags"], row["Meta"]["team"], row["Weights"]["Passing"]) == (["k8s", "a", "b"], "x", 3)
    assert site.call(f"{row['Address']}:{row['Port']}", "host") == "cart:8080"
    (row,) = wait_for(lambda: site.instances("cart-node"), "the NodePort in the catalog")
    assert row["Address"] == site.get("pod/cart")["status"]["hostIP"]
    assert site.responds(f"{row['Address']}:{row['Port']}", "host") == "cart:8080"
    assert site.responds("legacy.lictor:9001", "cart") == "legacy"
    for address in ("legacy.lictor:9001", "legacy.service.consul:9001"):
        assert site.responds(address) == "legacy"
    assert [name for name in exported() if not name.startswith("legacy")] == [], "db has a sidecar"
    assert not {"cart", "cart-hidden"} & site.api("catalog/services").keys()
    foreign = {"Node": SYNC_NODE, "SkipNodeUpdate": True, "Service": {"Service": "foreign", "Address": "192.0.2.1"}}
    site.api("catalog/register", foreign)
    before = site.synced_rows(), exported(), site.writes()
    assert "foreign" in before[0]

    site.kubectl("scale", SYNC, "--replicas=0", namespace="lictor")
    site.status_says("catalog sync of the Kubernetes cluster prod is not running")
    site.kubectl("scale", SYNC, "--replicas=2", namespace="lictor")
    site.rollout(SYNC, "lictor")
    wait_for(lambda: len(site.instances(SYNC_NODE)) == 2, "one replica to be active, and one on standby")
    site.cluster.restart_api_server()
    site.kubectl("annotate", "service/cart-node", "consul.hashicorp.com/service-tags=new")
    wait_for(lambda: site.instances("cart-node")[0]["Tags"] == ["k8s", "new"], "sync to follow the new API server")
    _wait_for_comparison(site, 0)
    changed = {id for id, index in site.synced_rows().items() if before[0].get(id) != index}
    assert (site.synced_rows().keys(), exported()) == (before[0].keys(), before[1])
    assert changed == {row["ID"], f"_pod_ready:{row['ID']}"}
    assert site.writes() == (before[2][0] + 1, before[2][1])

    site.kubectl("delete", "pod/cart", "service/cart", "service/cart-node", "--wait=false")
    site.sh("lictor services register -name legacy -port 9001")
    wait_for(lambda: site.synced_rows().keys().isdisjoint(changed) and not exported(), "the deletions")
    site.sh("lictor services register -name legacy -port 9001 -tag kubernetes")


def test_a_second_cluster_with_the_same_name_is_refused(site: Site) -> None:
    def restart_sync(meta: Json) -> None:
        site.api("catalog/register", {"Node": SYNC_NODE, "Address": node["Address"], "NodeMeta": meta})
        site.kubectl("delete", "pods", "-l", "app.kubernetes.io/name=lictor-sync", "--wait=false", namespace="lictor")

    method = site.api("acl/auth-method/k8s-prod")
    with site.cluster.second_api_server() as context:
        refusal = site.lictor("kubernetes", "setup", "-cluster", "prod", "-namespaces", "shop", "-context", context)
        assert "the name prod belongs to another Kubernetes cluster" in refusal
    assert site.api("acl/auth-method/k8s-prod") == method

    node, rows = site.api(f"catalog/node/{SYNC_NODE}")["Node"], site.synced_rows()
    restart_sync(node["Meta"] | {"k8s-cluster-uid": "another"})
    try:
        site.status_says(f"the node {SYNC_NODE} belongs to another Kubernetes cluster")
        assert site.synced_rows() == rows
    finally:
        restart_sync(node["Meta"])
        site.rollout(SYNC, "lictor")


def test_1000_services_cost_no_write_while_idle_and_two_for_a_change(site: Site) -> None:
    def objects(number: int) -> list[Json]:
        name, ports = f"fleet-{number}", [{"name": "http", "port": 80}]
        labels = {"labels": {"kubernetes.io/service-name": name, "service.kubernetes.io/headless": ""}}
        endpoints = [{"addresses": [f"198.18.{number // 250}.{number % 250 + 1}"]}]
        return [
            resource("Service", name, spec={"clusterIP": "None", "ports": ports}),
            resource("EndpointSlice", name, labels, addressType="IPv4", ports=ports, endpoints=endpoints),
        ]

    def grow(numbers: range) -> None:
        site.create(*(item for number in numbers for item in objects(number)), namespace="fleet")
        wait_for(lambda: sum(id.startswith("fleet-") for id in site.synced_rows()) == numbers.stop, "the Services")
        _wait_for_comparison(site, 0)

    def cost_of_a_change(name: str) -> tuple[int, int, int]:
        """Return the writes to Lictor and to Kubernetes, and the rows that they changed."""
        rows, writes = site.synced_rows(), site.writes()
        patch = [{"op": "add", "path": "/endpoints/0/conditions", "value": {"ready": False}}]
        site.kubectl("patch", f"endpointslice/{name}", "--type=json", "-p", json.dumps(patch), namespace="fleet")
        wait_for(lambda: not site.instances(name), "the change")
        _wait_for_comparison(site, 0)
        changed, after = site.synced_rows().items() - rows.items(), site.writes()
        return after[0] - writes[0], after[1] - writes[1], len(changed)

    installation, *_ = manual("tasks/kubernetes.md")
    site.sh(
        installation.replace("namespace shop", "namespace fleet")
        .replace("shop", "shop,fleet")
        .replace("lictor status", "")
    )
    grow(range(100))
    assert cost_of_a_change("fleet-1") == (2, 0, 1), (
        "one write for the instance, and one for the endpoints of its Service"
    )
    grow(range(100, 1000))
    assert cost_of_a_change("fleet-2") == (2, 0, 1)
    writes = site.writes()
    _wait_for_comparison(site)
    assert site.writes() == writes

    site.create(*objects(3))
    status = site.status_says("Service shop/fleet-3 is not synced, because the namespace fleet has the name fleet-3")
    assert "kubectl describe service -n fleet fleet-1" in status
    assert [row["Meta"]["k8s-namespace"] for row in site.instances("fleet-3")] == ["fleet"]
    site.kubectl("delete", "service/fleet-3")


def test_the_manual_removes_the_cluster(site: Site) -> None:
    """This test must be the last."""
    site.kubectl("delete", "deployments,jobs,pods", "--all")
    wait_for(lambda: not any(row["Routes"] for row in site.api("internal/service-virtual-ips")), "no ClusterIPs")
    *_, removal = manual("tasks/kubernetes.md")
    site.sh(removal)
    assert [row["Node"] for row in site.api("catalog/nodes")] == ["host-1"]
    assert [row for row in site.api("acl/tokens") if "host-1" not in row["Description"] and row["Local"]] == []
    assert "prod" not in str(
        [site.api(path) for path in ("acl/auth-methods", "acl/policies", "operator/join-tokens")]
    )
