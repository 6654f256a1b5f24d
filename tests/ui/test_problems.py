"""The web UI shows each mesh problem with its cause and fix, and clears it once it is resolved."""

import asyncio
import re
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
from playwright.async_api import Browser, Page, expect

from node.backend.protocol.consensus_rpcs import ProbedServer, ServerState
from tests.support.api.acl import ROOT, guarded
from tests.support.api.http_api import Node
from tests.support.promises import PATIENCE_S
from tests.ui import meshes
from tests.ui.site import backend_of, check, instance, register

pytestmark = pytest.mark.asyncio(loop_scope="module")


async def test_without_a_quorum_the_ui_shows_failed_servers_and_the_last_known_state(shop: Node, page: Page) -> None:
    backend_of(shop).lost = "2 of 3 servers are down: server-2, server-3"
    await page.goto("/ui/services")
    told = page.get_by_role("alert").filter(has_text="2 of 3 servers are down: server-2, server-3")
    await expect(told).to_contain_text("The data may be stale")
    await expect(told.get_by_text("To fix it")).to_be_hidden()
    await told.get_by_text("What to do").click()
    await expect(told).to_contain_text("systemctl start lictor-agent")
    await expect(page.get_by_role("link", name="cart")).to_be_visible()
    await page.get_by_role("link", name="Intentions").click()
    await expect(page.locator("#main")).to_contain_text("storefront")
    backend_of(shop).lost = ""
    await expect(told).to_be_hidden()


async def test_calls_that_reach_no_instance_count_toward_the_error_rate(shop: Node, page: Page) -> None:
    lost = meshes.refused("web", "api", 3.0)
    lost["RefusedBy"] = {**lost["RefusedBy"], "Reason": "unavailable"}
    pairs = [lost, meshes.pair("web", "cart", 1.0, 5.0), meshes.refused("web", "billing", 8.0)]
    backend_of(shop).traffic = meshes.traffic(pairs)
    await page.goto("/ui/mesh")
    await expect(page.locator("dt:text-is('Errors') + dd")).to_have_text(re.compile(r"75\s%"))


async def test_cards_keep_their_order_while_their_rates_change(empty: Node, page: Page) -> None:
    def deny(**rates: float) -> None:
        backend_of(empty).traffic = meshes.traffic(
            [meshes.refused(name, f"{name}-db", rates[name]) for name in rates]
        )

    buttons = page.get_by_role("region", name="Needs attention").get_by_role("button", name="Allow")
    deny(web=2.0, job=1.0)
    await page.goto("/ui/mesh")
    await expect(buttons).to_contain_text(["web", "job"])
    deny(web=1.0, job=2.0, cron=3.0)
    await expect(buttons).to_have_count(3)
    assert [text.split()[1] for text in await buttons.all_inner_texts()] == ["web", "job", "cron"]


@pytest.mark.parametrize("allowed", [1, 3, 8])
async def test_the_bar_of_a_denied_line_covers_no_arrow(empty: Node, page: Page, allowed: int) -> None:
    pairs = [meshes.pair(f"web{number}", "db", 5.0, 3.0) for number in range(allowed)]
    backend_of(empty).traffic = meshes.traffic([*pairs, meshes.refused("guest", "db", 1.0)])
    await page.goto("/ui/mesh")
    await expect(page.locator(".edge .tip")).to_have_count(allowed + 1)
    spans = "(tips) => tips.map((tip) => tip.getBBox()).map(({ y, height }) => [y, y + height])"
    ((top, bottom),) = await page.locator(".edge.refused .tip").evaluate_all(spans)
    arrows = await page.locator(".edge:not(.refused) .tip").evaluate_all(spans)
    assert all(end + 2 < top or bottom < start - 2 for start, end in arrows)


async def test_without_a_quorum_the_cluster_page_shows_which_servers_are_up(shop: Node, page: Page) -> None:
    shop.agent.mesh_reports.probe_servers = AsyncMock(
        return_value=[
            ProbedServer("server-1", "10.0.0.1:8300", ServerState.UP),
            ProbedServer("server-2", "10.0.0.2:8300", ServerState.UNREACHABLE, "connection refused"),
            ProbedServer("server-3", "10.0.0.3:8300", ServerState.UNREACHABLE, "it did not respond"),
        ]
    )
    backend_of(shop).lost = "2 of 3 servers are down: server-2, server-3"
    await page.route("**/v1/operator/autopilot/state*", lambda _: None)  # waits for a leader
    await page.goto("/ui/cluster")
    await expect(page.locator(".standing")).to_contain_text("Bring back 1 more server")
    await expect(page.locator(".servers .card")).to_contain_text(["Up", "connection refused", "Unreachable"])


async def test_a_later_loss_of_quorum_is_reported(shop: Node, page: Page) -> None:
    await page.goto("/ui/mesh")
    await expect(page.get_by_role("button", name="Fit")).to_be_visible()
    told = page.get_by_role("alert").filter(has_text="2 of 3 servers are down")
    await expect(told).to_be_hidden()
    backend_of(shop).lost = "2 of 3 servers are down: server-2, server-3"
    await expect(told).to_be_visible()


@pytest.mark.parametrize("view", ["mesh", "services", "nodes", "intentions"])
async def test_the_ui_reports_that_a_token_is_required(browser: Browser, tmp_path: Path, view: str) -> None:
    async with guarded(tmp_path) as node:
        context = await browser.new_context(base_url=node.url)
        context.set_default_timeout(PATIENCE_S * 1000)
        page = await context.new_page()
        await page.goto(f"/ui/{view}")
        await expect(page.get_by_role("heading", name="A token is required")).to_be_visible()
        await page.locator("#main .state").get_by_role("button", name="Use a token").click()
        asked = page.get_by_role("dialog", name="Access token")
        await asked.get_by_label("Secret ID").fill(ROOT)
        await asked.get_by_role("button", name="Use token").click()
        await expect(page.get_by_role("heading", name="A token is required")).to_have_count(0)
        await context.close()


async def test_a_cluster_without_services_shows_its_problems(empty: Node, page: Page) -> None:
    problem = {"Cause": "link-down", "Level": 1, "Text": "the link to dc2 is down", "Remedy": "", "Service": ""}
    status = await empty.get("/v1/mesh/status") | {"Troubles": [problem]}
    await page.route("**/v1/mesh/status", lambda request: request.fulfill(json=status))
    await page.goto("/ui/mesh")
    await expect(page.get_by_role("region", name="Needs attention")).to_contain_text("link to dc2 is down")


async def test_a_new_cluster_shows_how_to_get_started(empty: Node, page: Page) -> None:
    await page.goto("/ui/mesh")
    await expect(page.get_by_role("heading", name="No services yet")).to_be_visible()
    await expect(page.get_by_role("link", name="All is well")).to_be_visible()
    await register(empty, [instance("web", 1)])
    await expect(page.get_by_role("group", name="Services and their calls")).to_be_hidden()
    await expect(page.get_by_text("1 service without calls")).to_be_visible()
    await expect(page.locator("#main").get_by_role("link", name="web")).to_be_visible()


async def test_each_cause_has_one_card_with_its_fix_until_resolved(empty: Node, page: Page) -> None:
    def db(status: str) -> list[dict[str, object]]:
        checks = [check("tcp", "connect 127.0.0.1:5432: connection refused", status, "db-1")]
        return [instance("db", 1, Checks=checks)]

    await register(empty, [*db("critical"), instance("api", 2), instance("web", 3)])
    unavailable = {"Reason": "unavailable", "IntentionID": "", "Text": "db has no healthy instance"}
    failing = [
        meshes.pair("web", "api", 10.0, 9.0, errors=9.0),
        meshes.refused("api", "db", 9.0) | {"RefusedBy": unavailable},
    ]
    backend_of(empty).traffic = meshes.traffic(failing)
    await page.goto("/ui/mesh")
    needs = page.get_by_role("region", name="Needs attention")
    await expect(needs.get_by_role("listitem")).to_have_count(1)
    await expect(needs).to_contain_text(
        "no instance of db is healthy: db-1 on client-1 is failing health check 'tcp'"
    )
    await expect(needs).to_contain_text("Calls from api and web are failing")
    await expect(needs.locator("code")).to_have_text("lictor health db")
    await expect(page.get_by_role("link", name="1 problem")).to_be_visible()
    await register(empty, db("passing"))
    backend_of(empty).traffic = meshes.traffic([failing[0] | {"ErrorsPerSecond": 0.0}])
    await expect(needs).to_be_hidden()


async def test_a_service_with_failing_calls_is_shown_as_failing_despite_its_checks(empty: Node, page: Page) -> None:
    await register(empty, [instance("api", 1), instance("web", 2)])
    backend_of(empty).traffic = meshes.traffic([meshes.pair("web", "api", 10.0, 9.0, errors=9.0)])
    await page.goto("/ui/mesh")
    await expect(page.get_by_role("button", name="api, critical")).to_be_visible()
    needs = page.get_by_role("region", name="Needs attention")
    await expect(needs).to_contain_text(re.compile("Problem.*lictor tap api"))
    await expect(needs.get_by_role("button", name="Allow")).to_have_count(0)
    await page.goto("/ui/services")
    row = page.get_by_role("row").filter(has_text="api")
    await expect(row).to_contain_text("Calls failing")
    backend_of(empty).traffic = meshes.traffic([meshes.pair("web", "api", 10.0, 9.0)])
    await expect(row).to_contain_text("Healthy")


async def test_a_denial_disappears_once_an_intention_allows_it(empty: Node, page: Page) -> None:
    backend_of(empty).traffic = meshes.traffic([meshes.refused("web", "api", 0.0)])
    await page.goto("/ui/mesh")
    needs = page.get_by_role("region", name="Needs attention")
    await expect(needs).to_contain_text("calls from web to api are denied")
    path = "/v1/connect/intentions/exact?source=web&destination=api"
    await empty.put(path, {"Action": "allow"})
    await expect(needs).to_be_hidden()


async def test_every_service_without_calls_is_listed(empty: Node, page: Page) -> None:
    await register(empty, [instance(f"service-{n}", 1) for n in range(205)])
    await page.goto("/ui/mesh")
    await expect(page.get_by_text("205 services without calls")).to_be_visible()
    await expect(page.locator(".idle a")).to_have_count(205)


async def test_a_service_behind_envoy_is_not_shown_as_idle(empty: Node, page: Page) -> None:
    await register(empty, [instance(name, 1) for name in ("store", "blog")])
    sidecars = [meshes.sidecar("store") | {"ReportsCalls": False}, meshes.sidecar("blog")]
    backend_of(empty).traffic = meshes.traffic([], sidecars)
    await page.goto("/ui/mesh")
    await expect(page.locator(".idle summary")).to_have_text(
        ["1 service without calls", "1 service whose calls are not reported"]
    )
    await page.get_by_role("link", name="store").click()
    await expect(page.locator(".card", has_text="Called by")).to_contain_text("Not reported")
    await expect(page.get_by_role("region", name="Last hour")).to_contain_text("Not reported")
    await expect(page.get_by_role("main")).not_to_contain_text(re.compile("No (recent )?incoming"))

    backend_of(empty).traffic = meshes.traffic([meshes.pair("blog", "store", 5.0, 2.0, errors=5.0)], sidecars)
    await expect(page.locator(".summary")).to_contain_text("Calls failing")
    await expect(page.locator(".card", has_text="Called by")).to_contain_text("only HTTP requests from Lictor")
    (problem,) = (await empty.get("/v1/mesh/status"))["Troubles"]
    assert "lictor tap" not in problem["Remedy"], "Envoy cannot be tapped"


async def test_the_stale_data_banner_does_not_depend_on_the_status_and_stays_in_view(shop: Node, page: Page) -> None:
    await page.set_viewport_size({"width": 1360, "height": 400})
    await page.goto("/ui/services/catalog")
    await expect(page.get_by_role("heading", name="Routing")).to_be_visible()
    await page.get_by_role("region", name="Live tap").scroll_into_view_if_needed()
    no_leader: dict[str, Any] = {
        "status": 500,
        "headers": {"X-Lictor-Reason": "no-leader"},
        "body": "No cluster leader: why",
    }
    await page.route("**/v1/mesh/status*", lambda request: request.fulfill(**no_leader))
    await expect(page.get_by_role("alert")).to_have_text(re.compile("may be stale.*no leader: why"))
    await expect(page.get_by_role("alert")).to_be_in_viewport()
    await expect(page.locator(".pulse")).to_have_text("No leader")
    await page.unroute("**/v1/mesh/status*")
    await expect(page.get_by_role("alert")).to_have_count(0)


async def test_a_status_request_does_not_wait_for_a_leader_that_it_loses(
    shop: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    backend, query = backend_of(shop), backend_of(shop).query

    async def frozen(name: str, params: Any = None, **how: Any) -> Any:
        if how.get("mode") != "stale":
            backend.lost = "the other servers are frozen"
            await asyncio.Event().wait()
        return await query(name, params, **how)

    monkeypatch.setattr(backend, "query", frozen)
    async with asyncio.timeout(PATIENCE_S):
        status = await shop.get("/v1/mesh/status")
    assert (status["Troubles"][0]["Cause"], status["Unverified"]) == ("quorum", "there is no leader")
    assert "the servers have no leader" in status["Troubles"][0]["Text"]


async def test_a_pod_is_shown_by_its_name_with_its_kubernetes_cause(shop: Node, page: Page) -> None:
    meta = {"k8s-cluster": "prod", "k8s-namespace": "shop", "pod-name": "till-0"}
    check = {"CheckID": "_pod_ready:till-0-1", "Name": "Pod Ready", "TTL": "1h"}
    await shop.put("/v1/agent/service/register", {"Name": "till", "ID": "till-0-1", "Meta": meta, "Check": check})
    await shop.put(
        "/v1/agent/check/update/_pod_ready:till-0-1", {"Status": "critical", "Output": "it is terminating"}
    )
    await page.goto("/ui/services/till")
    await expect(page.get_by_role("table", name="Instances")).to_contain_text("pod shop/till-0")
    await expect(page.get_by_role("main")).to_contain_text("is not ready: it is terminating")
    await expect(page.get_by_role("main")).to_contain_text("kubectl describe pod -n shop till-0")


@pytest.mark.parametrize("allowed", [[], ["http"]])
async def test_allowing_a_denied_port_opens_no_other(empty: Node, page: Page, allowed: list[str]) -> None:
    exact = "/v1/connect/intentions/exact?source=web&destination=api"
    if allowed:
        await empty.put(exact, {"Action": "allow", "Ports": allowed})
    backend_of(empty).traffic = meshes.traffic(
        [meshes.refused("web", "api", 3.0) | {"RefusalCause": {"Port": "admin"}}]
    )
    await page.goto("/ui/mesh")
    await expect(page.get_by_text("web to api, port admin, at the destination's proxy")).to_be_visible()
    await page.get_by_role("button", name="Allow web to call port admin of api").click()
    if allowed:
        await page.get_by_role("dialog").get_by_role("button", name="Allow", exact=True).click()
    await expect(page.get_by_text("web may call port admin of api")).to_be_visible()
    ports = (await empty.get(exact))["Ports"]
    assert set(ports) == {*allowed, "admin"}
    await page.goto("/ui/intentions")
    cell = page.get_by_role("button", name=f"web → api: allowed on {', '.join(ports)} by this intention")
    await expect(cell).to_have_text("2 ports" if allowed else "admin")


async def test_the_graph_drops_a_departed_service(shop: Node, page: Page) -> None:
    backend_of(shop).traffic = meshes.traffic([meshes.pair(name, "cart", 0.0) for name in ("storefront", "retired")])
    await page.goto("/ui/mesh")
    await expect(page.locator("svg .node", has_text="storefront")).to_be_visible()
    await expect(page.locator("svg .node", has_text="retired")).to_have_count(0)
