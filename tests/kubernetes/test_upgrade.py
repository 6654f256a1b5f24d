"""An installation of the previous release is upgraded. Then its namespace, which 0.5.0 has set up, is migrated.

Each test continues from the previous one.
"""

import shlex
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.kubernetes.cluster import HOST_IP, Cluster, wait_for
from tests.kubernetes.images import LICTOR, RELEASED_LICTOR, ROOT
from tests.kubernetes.site import APP, PORTS, READY, SYNC_NODE, Site, pod, resource, service, template
from tests.support.nodes.released import PREVIOUS, V0_5, command, released

pytestmark = pytest.mark.timeout(900)

SETUP = "kubernetes setup -cluster prod -namespaces shop"
HELM = "helm upgrade --install lictor -n lictor -f values.yaml --wait --set injector.replicas=1,sync.replicas=1"
ALLOWED = (("web", "client"), ("db.service.consul", "client"), ("127.0.0.1:21101", "host"))
DENIED = ("web", "intruder")


def restart_server(program: str) -> str:
    """Return the script that replaces the running server with another program."""
    return f"""
        pid=$(awk '{{ print $1; exit }}' lictor/run/lictor-agent.pid)
        kill $pid; while test -e /proc/$pid/exe; do sleep 0.1; done
        {program} agent -config lictor/cluster.toml -node host-1 >>upgraded.log 2>&1 &
        echo $! >lictor/run/lictor-agent.pid
    """


@pytest.fixture(scope="module")
def installed(kubernetes: Cluster) -> Site:
    site = Site(kubernetes)
    first, lictor = (shlex.join(command(released(release), "-m", "cli")) for release in (V0_5, PREVIOUS))
    site.sh(f"""
        mkdir released
        git -c safe.directory='*' -C {ROOT} archive {PREVIOUS.commit} packaging/chart | tar -xC released
        {first} setup server -bind {HOST_IP}
        kubectl create namespace shop
        {first} {SETUP} >/dev/null
        {restart_server(lictor)}
        until {lictor} operator autopilot health; do sleep 0.2; done
        {lictor} {SETUP} >values.yaml
        {HELM} released/packaging/chart --set image={RELEASED_LICTOR}
        PORT=9000 python3 examples/echo_server.py &
        {lictor} services add db -port 9000
        {lictor} services add caller -upstream web:21101
        {lictor} intentions create client '*'
        {lictor} intentions create '*' web
        {lictor} intentions create -deny intruder web
    """)
    site.wait_for_injector()
    web = template("web", command=APP, ports=PORTS, readinessProbe=READY)
    spec = {"replicas": 2, "selector": {"matchLabels": {"app": "web"}}, "template": web}
    site.create(resource("ServiceAccount", "web"), resource("Deployment", "web", spec=spec), service("web"))
    site.create(*pod("client", template("client")), *pod("intruder", template("intruder")))
    site.rollout("deployment/web")
    site.wait_ready("intruder")
    for call in ALLOWED:
        site.responds(*call)
    return site


def responses(path: Path) -> list[str]:
    """Return the results in the complete lines of the echo client's output."""
    return [line.split(" ", 2)[2] for line in path.read_text().split("\n")[:-1]]


def resolved(site: Site, address: str) -> str:
    """Resolve a name, once it exists."""
    if ":" in address:
        return address
    script = f"import socket; print(socket.gethostbyname({address!r}))"
    return wait_for(lambda: site.run_in("client", "python3", "-c", script), f"the address of {address}")


@contextmanager
def traffic(site: Site) -> Iterator[Callable[[], None]]:
    """Require that no allowed call fails, and no denied one succeeds. Yield a function that awaits more calls."""

    def more_calls() -> None:
        counts = {path: len(responses(path)) for path in (*allowed, denied)}
        wait_for(lambda: all(len(responses(path)) > count + 50 for path, count in counts.items()), "more calls")

    calls = [(resolved(site, address), source) for address, source in (*ALLOWED, DENIED)]
    with ExitStack() as stack:
        *allowed, denied = (stack.enter_context(site.echo_client("load", *call)) for call in calls)
        more_calls()
        yield more_calls
        more_calls()
    assert [(path.name, text) for path in allowed for text in responses(path) if text.startswith("!")] == []
    assert [text for text in responses(denied) if not text.startswith("!")] == []


def versions(site: Site) -> set[str]:
    return {row["Tags"]["lictor"] for row in site.api("agent/members")}


def test_a_helm_upgrade_fails_no_call_and_allows_none_that_was_denied(site: Site) -> None:
    assert versions(site) == {PREVIOUS.version}
    with traffic(site) as more_calls:
        site.sh(restart_server("lictor"))
        wait_for(lambda: len(versions(site)) == 2, "the upgraded server")
        more_calls()
        site.sh(f"{HELM} packaging/chart --set image={LICTOR}")
        wait_for(lambda: RELEASED_LICTOR not in str(site.get("pods", namespace="lictor")), "the old pods to end")
        wait_for(lambda: PREVIOUS.version not in versions(site), "the upgraded agents")
        assert "-migrate shop" in site.sh(f"lictor {SETUP}")
    site.wait_for_injector()


def test_before_the_migration_a_cluster_ip_reaches_only_the_selected_pods_at_the_target_port(site: Site) -> None:
    both = [*PORTS, {"containerPort": 8083, "name": "admin"}]
    api = template("shared", {"connect-service-port": "http,admin"}, command=[*APP, "all"], ports=both)
    worker = template("shared", command=[*APP, "all"], ports=both[1:])
    for role, fields in (("api", api), ("worker", worker)):
        fields["metadata"]["labels"]["role"] = role
    ports = [{"name": "a", "port": 80, "targetPort": 8080}, {"name": "b", "port": 8080, "targetPort": "admin"}]
    front = service("front", selector={"role": "api"}, ports=ports)
    site.create(*pod("shared-api", api), resource("Pod", "shared-worker", **worker), front)
    site.reaches(resolved(site, "shared.service.consul"), {"shared-api:8080", "shared-worker:8083"})
    cluster_ip = resolved(site, "front")
    site.reaches(cluster_ip, {"shared-api:8080"})
    site.reaches(f"{cluster_ip}:8080", {"shared-api:8083"})

    site.kubectl("set", "selector", "service/front", "role=worker")
    status = site.status_says("calls to Service shop/front at port 80 are refused")
    assert 'connect-service-port: "8083,8080"' in status
    site.reaches(f"{cluster_ip}:8080", {"shared-worker:8083"})
    with pytest.raises(AssertionError, match=r"Connection|Disconnected"):
        site.call(cluster_ip)
    site.kubectl("delete", "service/front", "pod/shared-api", "pod/shared-worker", "--wait=false")
    wait_for(lambda: "shop/front" not in str(site.api(f"health/node/{SYNC_NODE}")), "the problem to end")


def test_before_the_migration_status_warns_of_calls_to_a_pods_address(site: Site) -> None:
    address = f"{site.instances('web')[0]['Address']}:8080"
    with pytest.raises(AssertionError):
        site.call(address, "client")
    site.status_says(f"client connects to {address} without mTLS")


def test_an_unmigrated_namespace_does_not_admit_the_same_account_of_another_namespace(site: Site) -> None:
    site.sh(f"""
        kubectl create namespace other
        lictor {SETUP},other
        kubectl label namespace other lictor-injection=enabled
    """)
    site.wait_for_injector("other")
    site.create(*pod("client", template("client")), namespace="other")
    site.wait_ready("client", "other")
    assert site.results("get", "db.service.consul", 4, "other") == {"!ConnectionRefusedError"}
    site.sh("lictor intentions create other/client db")
    site.reaches("db.service.consul", {"Hello from echo-server on port 9000!"}, "other")
    site.kubectl("delete", "pod/client", "--wait=false", namespace="other")


def test_the_migration_and_new_sidecars_fail_no_call_and_allow_none_that_was_denied(site: Site) -> None:
    with traffic(site) as more_calls:
        assert "shop/web is pinned to the name web" in site.sh(f"lictor {SETUP} -migrate shop -yes")
        site.responds(f"{site.instances('web')[0]['Address']}:8080")
        more_calls()
        site.kubectl("rollout", "restart", "deployment/web")
        site.rollout("deployment/web")
        wait_for(lambda: RELEASED_LICTOR not in str(site.get("pods", "-l", "app=web")), "the old pods to end")
