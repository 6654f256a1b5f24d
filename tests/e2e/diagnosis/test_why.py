"""``lictor why`` on real failures: the first line and the exit code identify the cause."""

import asyncio
import datetime
import shlex
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from cli.main import main
from tests.support.api.http_api import serving
from tests.support.diagnosis.stand import PATIENT, Stand, stand
from tests.support.nodes.cluster import cluster
from tests.support.ports import free_ports
from tests.support.promises import eventually
from tests.support.sidecars.agentless import Mesh

__all__ = ["stand"]  # fixtures


async def test_the_first_line_names_the_cause(stand: Stand) -> None:
    app = await stand.mesh.app()
    await stand.expect("not-registered", "web is not registered", "web", "api")
    await stand.register("web")
    await stand.expect("sidecar", "web-1 on n1 has no running sidecar", "web", "api")
    async with stand.sidecar("web", upstreams="api,old,shut,late,lost,down"):
        await stand.expect("not-registered", "api is not registered", "web", "api")
        await stand.register("api", app.port, Check={"CheckID": "up", "Name": "up", "TTL": "1h"})
        await stand.node.put("/v1/agent/check/update/up", {"Status": "passing"})
        await stand.expect("sidecar", "api-1 on n1 has no running sidecar", "web", "api")
        async with stand.sidecar("api", app.port):
            await _with_both_sidecars(stand)
            await app.stop()
            await stand.expect(
                "app", "the application api-1 on n1 is not accepting connections: Connection refused", "web", "api"
            )
        await _on_other_hosts(stand)


async def _with_one_stricter_instance(stand: Stand) -> None:
    """It comes after more instances than are probed."""
    ids = [f"api-{number}" for number in range(20, 40)]
    for id in ids:
        await stand.node.put("/v1/agent/service/register", {"Name": "api", "ID": id, "Port": 9})
    asked = ("web", "api", "-path", "/v1/x")
    await stand.allow(f"api:{ids[-1]}", Permissions=[{"Action": "allow", "HTTP": {"PathExact": "/"}}])
    await stand.expect("denied", f"GET /v1/x is denied by the permissions of intention web => api:{ids[-1]}", *asked)
    await stand.allow(f"api:{ids[-1]}", Action="deny")
    await stand.expect("denied", f"denied by intention web => api:{ids[-1]}", *asked)
    await stand.allow(f"api:{ids[-1]}")
    for id in ids:
        await stand.node.put(f"/v1/agent/service/deregister/{id}")


async def _with_both_sidecars(stand: Stand) -> None:
    put = stand.node.put
    rest = await stand.expect("denied", "no intention allows web to call api", "web", "api")
    assert "lictor intentions create -from web -to api" in rest
    between = "/v1/connect/intentions/exact?source=web-1&destination=api-1"
    await put(between, {"Action": "allow"})  # what the README's walkthrough makes: one instance may call one
    await stand.expect("nothing", "nothing is blocking calls", "web", "api")
    async with stand.node.http.delete(stand.node.url + between) as done:
        assert done.status == 200
    await stand.allow("api", Action="deny")
    await stand.expect("denied", "denied by intention web => api", "web", "api")
    audit = {"Kind": "service-defaults", "Name": "api", "Meta": {"lictor-intentions": "audit"}}
    await put("/v1/config", audit)
    await stand.expect("nothing", "Audit mode is on; without it: denied by intention web => api", "web", "api")

    for name in ("api", "old"):
        await put("/v1/config", {"Kind": "service-defaults", "Name": name, "Protocol": "http"})
    reading = {"Action": "allow", "HTTP": {"Methods": ["GET"], "PathPrefix": "/v1/"}}
    await stand.allow("api", Permissions=[reading])
    asked = ("web", "api", "-method", "DELETE", "-path", "/v1/x")
    await stand.expect("denied", "DELETE /v1/x is denied by the permissions of intention web => api", *asked)
    await stand.expect("nothing", "nothing is blocking calls", "web", "api", "-path", "/v1/x")
    await _with_one_stricter_instance(stand)

    await _with_a_required_token(stand, [{**reading, "JWT": {"Providers": [{"Name": "login"}]}}])

    await put("/v1/agent/check/update/up", {"Status": "critical", "Output": "503 from the database"})
    await stand.expect("unhealthy", "api-1 on n1 is failing health check 'up': 503 from the database", "web", "api")
    await put("/v1/agent/check/update/up", {"Status": "passing"})

    await put("/v1/connect/revocations", {"Kind": "instance", "Value": "web-1"})
    await stand.expect("revoked", "the identity of web-1 is revoked", "web", "api")
    async with stand.node.http.delete(f"{stand.node.url}/v1/connect/revocations?kind=instance&value=web-1") as done:
        assert done.status == 200

    await stand.register("cron")
    async with stand.sidecar("cron"):
        await stand.expect("upstream", "the sidecar of cron has no upstream for api", "cron", "api")

    await put("/v1/config", {"Kind": "service-resolver", "Name": "old", "Redirect": {"Service": "api"}})
    await stand.allow("api")
    await stand.expect("route", "succeed, but go to api: service-resolver old routes them there", "web", "old")
    failover = {"Kind": "service-resolver", "Name": "api", "Failover": {"*": {"Service": "backup"}}}
    await put("/v1/config", {"Kind": "service-defaults", "Name": "backup", "Protocol": "http"})
    await put("/v1/config", failover)
    await stand.expect("nothing", "1 of 1 instances were probed", "web", "api")
    subsets = {"v1": {"Filter": "Service.Meta.version != v2"}, "v2": {"Filter": "Service.Meta.version == v2"}}
    await put("/v1/config", {"Kind": "service-resolver", "Name": "api", "DefaultSubset": "v1", "Subsets": subsets})
    canary = [{"Weight": 95, "ServiceSubset": "v1"}, {"Weight": 5, "ServiceSubset": "v2"}]
    await put("/v1/config", {"Kind": "service-splitter", "Name": "api", "Splits": canary})
    await stand.expect(
        "route", "5 % of the calls to api are routed to subset v2 of api, which has no instance", "web", "api"
    )
    async with stand.node.http.delete(f"{stand.node.url}/v1/config/service-splitter/api") as done:
        assert done.status == 200
    resolver = {"Kind": "service-resolver", "Name": "api", "DefaultSubset": "v1", "Subsets": subsets}
    empty = {"Subsets": dict.fromkeys(subsets, subsets["v2"]), "Failover": {"v1": {"ServiceSubset": "v2"}}}
    await put("/v1/config", resolver | empty)
    await stand.expect("route", "routed to subset v1 of api, which has no instances", "web", "api")
    broken = {"Subsets": subsets | {"v1": {"Filter": "Service.Port == http"}}}
    await put("/v1/config", resolver | broken)
    await stand.expect("route", "its filter 'Service.Port == http' cannot be applied", "web", "api")
    hidden = {"Subsets": broken["Subsets"] | {"v2": subsets["v1"]}, "Failover": {"v1": {"ServiceSubset": "v2"}}}
    await put("/v1/config", resolver | hidden)
    await stand.expect("nothing", "1 of 1 instances were probed", "web", "api")
    why = await stand.node.get("/v1/mesh/why?source=web&destination=api")
    assert "its filter 'Service.Port == http' cannot be applied" in str(why["Troubles"])
    await put("/v1/config", resolver)


async def _with_a_required_token(stand: Stand, asking: list[dict[str, Any]]) -> None:
    """Only the client knows whether it has the token that a permission asks for."""
    keys = {"Remote": {"URI": "https://login.example.com/keys"}}
    await stand.node.put("/v1/config", {"Kind": "jwt-provider", "Name": "login", "JSONWebKeySet": keys})
    await stand.allow("api", Permissions=asking)
    await stand.expect("nothing", "not verified: JWT in intention", "web", "api", "-path", "/v1/x")
    await stand.allow("api", Permissions=[{**asking[0], "JWT": None}])


async def _on_other_hosts(stand: Stand) -> None:
    (closed,) = free_ports(1)
    for name in ("shut", "late", "lost"):
        await stand.allow(name)
    await stand.elsewhere("shut", closed, node="n2")
    await stand.expect("port", f"cannot be reached at 127.0.0.1:{closed}: Connection refused", "web", "shut")

    past = datetime.datetime.now(datetime.UTC) - datetime.timedelta(minutes=1)
    leaf = stand.mesh.ca.leaf("late", "late-1", not_after=past)
    late = await stand.mesh.member("late", "late-1", port=1, leaf=leaf)
    await stand.elsewhere("late", late.ports.public_port, node="n3")
    await stand.expect("certificate", "expired", "web", "late")
    clock = "the clock of n3 is 900 s behind the servers'"
    await stand.elsewhere("late", late.ports.public_port, node="n3", clock=clock)
    await stand.expect("clock", clock, "web", "late")

    await stand.elsewhere("down", closed, node="n5", failing="Connection refused")
    await stand.expect("unhealthy", "down-1 on n5 is failing health check 'http': Connection refused", "web", "down")

    await stand.elsewhere("lost", closed, node="n4", serf="critical")
    await stand.expect("agent", "lost-1 runs on n4, whose agent is not responding: no heartbeat", "web", "lost")


async def test_the_callers_sidecar_probes_whichever_agent_is_queried(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with (
        cluster(tmp_path / "servers", servers=3, clients=2, extra=PATIENT) as made,
        Mesh() as mesh,
        AsyncExitStack() as stack,
    ):
        await made.leader()
        stands = []
        for name, client in made.clients.items():
            node = await stack.enter_async_context(serving(tmp_path / name, backend=client.backend, node=name))  # type: ignore[arg-type]  # it answers, and no more
            stands.append(Stand(node, mesh, capsys, stack))
        first, second = stands
        app = await mesh.app()
        await first.register("web")
        await second.register("api", app.port)
        async with first.sidecar("web", upstreams="api"), second.sidecar("api", app.port):
            await second.expect("denied", "no intention allows web to call api", "web", "api")
            await second.allow("api")
            await second.expect("nothing", "1 of 1 instances were probed", "web", "api")
            for name in list(made.servers)[1:]:
                await made.stop_server(name)
            await eventually(
                lambda: not any(client.backend.contact().known_leader for client in made.clients.values())
            )
            assert "last known state" in await second.expect("nothing", "1 of 1 instances were probed", "web", "api")
            await app.stop()
            await first.expect("app", "api-1", "web", "api")


async def test_the_destination_may_be_the_name_of_an_upstream(stand: Stand) -> None:
    app = await stand.mesh.app()
    await stand.register("web")
    await stand.register("api", app.port)
    async with stand.sidecar("web", upstreams=f"named=api,numbered:{app.port}"), stand.sidecar("api", app.port):
        for upstream in ("named", "numbered"):
            await stand.expect("denied", "no intention allows web to call api", "web", upstream)
        await stand.allow("api")
        for upstream in ("named", "numbered"):
            await stand.expect("nothing", "calls from web to api", "web-1", upstream)
        await stand.expect("not-registered", "other is not registered", "web", "other")


@pytest.mark.parametrize("pair", [("web-1", "api-1"), ("web-1", "api"), ("web", "api-1"), ("*", "api-1")])
async def test_a_denial_names_the_intention_that_overrides_it(stand: Stand, capsys, pair) -> None:
    async def intentions(*words):
        await asyncio.to_thread(main, ["intentions", *words, "-http-addr", stand.node.url])
        return capsys.readouterr().err

    await stand.register("web")
    await stand.register("api")
    await intentions("create", "web-1", "*")  # the denial outranks this one
    await intentions("create", *pair)
    for output in (await intentions("create", "-deny", "web", "api"), await intentions("check", "web", "api")):
        (warning,) = [line for line in output.splitlines() if "takes precedence" in line]
        assert "allows the calls" in warning
    await intentions(*shlex.split(warning.partition("lictor intentions ")[2]))
    assert "takes precedence" not in await intentions("check", "web", "api")
