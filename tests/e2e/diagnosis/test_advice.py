"""The commands that ``lictor status`` and ``lictor why`` advise do what the advice says, and nothing else.

Advice that needs a cluster of processes is tested in ``test_advice_cluster.py``.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from node.observability.diagnosis.collector import Collector
from raftstate.entries.kinds import stored_kinds
from tests.support.diagnosis.advice import command_name, commands_in
from tests.support.gateways.ingress import certificate_for
from tests.support.nodes.small_mesh import SmallMesh, poll, small_mesh
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S

pytestmark = pytest.mark.slow

Step = str | dict[str, Any] | Callable[[SmallMesh], Awaitable[object]]
"""A command to run, an entry to write, or a function."""
STATUS, WHY, WHY_GATEWAY = "status", "why web shop", "why edge shop"


@dataclass(frozen=True)
class Case:
    """A breakage, and the command that is advised for it."""

    command: str
    diagnosis: str
    """The command that gives the advice. ``{port}`` is the gateway's port."""
    breakage: tuple[Step, ...]


@dataclass(frozen=True)
class Repair(Case):
    """Advice that solves the problem."""

    function: str
    """Where the remedy is written."""
    changes: set[str]
    """What the command changes; see `state`."""
    entry: dict[str, Any] = field(default_factory=dict)
    """For ``config write``."""


@dataclass(frozen=True)
class Inspection(Case):
    """Advice that shows where to look."""

    shows: str


def stop(name: str) -> Step:
    return lambda mesh: mesh.stop(name)


def send(via: str = "web") -> Step:
    async def step(mesh: SmallMesh) -> None:
        mesh.keep_sending(via=via)

    return step


def remove(name: str) -> Step:
    """Stop a proxy, and deregister its instance."""

    async def step(mesh: SmallMesh) -> None:
        await mesh.stop(name)
        await mesh.node.put(f"/v1/agent/service/deregister/{name}-1")

    return step


def register_shop(**fields: Any) -> Step:
    return lambda mesh: mesh.register("shop", mesh.app.port, **fields)


async def respond_with_500(mesh: SmallMesh) -> None:
    mesh.app_status = 500


async def allow_only_post(mesh: SmallMesh) -> None:
    permissions = [{"Action": "allow", "HTTP": {"Methods": ["POST"]}}]
    await mesh.node.put("/v1/connect/intentions/exact?source=web&destination=shop", {"Permissions": permissions})


async def revoke_the_certificate_of_shop(mesh: SmallMesh) -> None:
    leaf = mesh.proxies["shop"][0].sidecar.config.leaf
    assert leaf is not None
    await mesh.run("identity", "revoke", "-serial", leaf.serial_number, "-reason", "leaked")


async def hide_part_of_the_mesh(mesh: SmallMesh) -> None:
    mesh.patch.setattr(Collector, "sees_everything", False)


async def fail_the_external_check(mesh: SmallMesh) -> None:
    check = {
        "CheckID": "up",
        "Name": "up",
        "Status": "critical",
        "ServiceID": "shop",
        "Definition": {"TCP": f"127.0.0.1:{free_ports(1)[0]}", "Interval": "1h"},
    }
    await mesh.node.put("/v1/catalog/register", {"Node": "saas", "SkipNodeUpdate": True, "Check": check})


async def make_shop_external(mesh: SmallMesh) -> None:
    row = {"Node": "saas", "Address": "127.0.0.1", "NodeMeta": {"external-node": "true"}}
    await mesh.node.put("/v1/catalog/register", row | {"Service": {"Service": "shop", "Port": mesh.app.port}})


async def refer_to_a_missing_certificate(mesh: SmallMesh) -> None:
    await mesh.listen({"TLS": {"Certificates": [{"Kind": "inline-certificate", "Name": "shop"}]}})


PAIR = certificate_for("shop.example")
CERTIFICATE = {
    "Kind": "inline-certificate",
    "Name": "shop",
    "Certificate": PAIR.certificate,
    "PrivateKey": PAIR.private_key,
}
EGRESS = {"Kind": "terminating-gateway", "Name": "egress", "Services": [{"Name": "shop"}]}
AUDIT = {"Kind": "service-defaults", "Name": "shop", "Meta": {"lictor-intentions": "audit"}}
FAULT = {"Kind": "request-tests", "Name": "shop", "Until": "10m", "Faults": [{"Percent": 100, "Status": 503}]}
LIMIT = {"Kind": "request-limits", "Name": "shop", "Limits": [{"RequestsPerSecond": 0.5}]}
REDIRECT = {"Kind": "service-resolver", "Name": "shop", "Redirect": {"Service": "nowhere"}}
FAILING_CHECK = {"Name": "up", "TTL": "1h", "Status": "critical"}
NO_INTENTION, DENY = "intentions delete web shop", "intentions create -replace -deny web shop"
ALLOWED, SIDECAR, GATEWAY = (
    {"intention web shop"},
    {"instance shop-1-sidecar-proxy"},
    {"instance edge", "instance edge-sidecar-proxy"},
)

REPAIRS = [
    Repair("intentions create", STATUS, (NO_INTENTION,), "configuration.ALLOW", ALLOWED),
    Repair("intentions create", STATUS, (DENY,), "configuration.REPLACE", ALLOWED),
    Repair("intentions create", STATUS, (AUDIT, NO_INTENTION, send()), "configuration.ALLOW", ALLOWED),
    Repair("intentions create", STATUS, (AUDIT, DENY, send()), "configuration.REPLACE", ALLOWED),
    Repair("intentions create", WHY, (NO_INTENTION,), "paths._CREATE", ALLOWED),
    Repair("intentions create", WHY, (DENY,), "paths._CREATE", ALLOWED),
    Repair(
        "intentions delete",
        WHY,
        ("intentions create -deny WEB shop",),
        "paths._FIXES",
        {"intention WEB shop"},
    ),
    Repair(
        "identity restore", WHY, ("identity revoke -service shop",), "instances.IDENTITY_REVOKED", {"revocation shop"}
    ),
    Repair(
        "identity restore",
        WHY,
        ("identity revoke -service-id web-1",),
        "instances.IDENTITY_REVOKED",
        {"revocation web-1"},
    ),
    Repair("maint", STATUS, ("maint -enable -service shop-1",), "instances.IN_MAINTENANCE", {"maintenance shop-1"}),
    Repair("maint", STATUS, ("maint -enable",), "instances.IN_MAINTENANCE", {"maintenance "}),
    Repair("config delete", STATUS, (FAULT,), "calls._STOP_TEST", {"entry request-tests shop"}),
    Repair(
        "config write",
        STATUS,
        (refer_to_a_missing_certificate,),
        "configuration.ENTRY_MISSING",
        {"entry inline-certificate shop"},
        CERTIFICATE,
    ),
    Repair(
        "config write",
        STATUS,
        (lambda mesh: mesh.start("egress", kind="terminating-gateway"),),
        "configuration.GATEWAY_WITHOUT_ENTRY",
        {"entry terminating-gateway egress"},
        EGRESS | {"Services": []},
    ),
    Repair(
        "config write",
        STATUS,
        (hide_part_of_the_mesh, refer_to_a_missing_certificate),
        "configuration.ENTRY_MISSING",
        {"entry inline-certificate shop"},
        CERTIFICATE,
    ),
    Repair("services register", WHY, (remove("shop"),), "paths._REGISTER", {"instance shop"}),
    Repair("gateway", STATUS, (remove("edge"),), "configuration.GATEWAY_NOT_RUNNING", GATEWAY),
    Repair("gateway", WHY_GATEWAY, (remove("edge"),), "configuration.GATEWAY_NOT_RUNNING", GATEWAY),
    Repair("gateway", STATUS, (stop("edge"),), "instances.restart_command", set()),
    Repair(
        "gateway",
        WHY,
        (remove("shop"), make_shop_external, EGRESS),
        "instances.EXTERNAL_GATEWAY_DOWN",
        {"instance egress", "instance egress-sidecar-proxy"},
    ),
    Repair("connect", STATUS, (stop("shop"),), "instances.restart_command", set()),
    Repair("connect", STATUS, (stop("web"),), "instances.restart_command", set()),
    Repair("connect", STATUS, (remove("shop"), register_shop()), "configuration.SERVICE_NOT_IN_MESH", SIDECAR),
    Repair("connect", WHY, (remove("shop"), register_shop()), "instances._RESTART", SIDECAR),
]
INSPECTIONS = [
    Inspection("config read", STATUS, (LIMIT, send()), "RequestsPerSecond"),
    Inspection("config chain", WHY, (REDIRECT,), "nowhere"),
    Inspection("intentions match", STATUS, (allow_only_post, send()), "web"),
    Inspection("intentions get", f"{WHY} -path /cart", (allow_only_post,), "POST"),
    Inspection("health", STATUS, (register_shop(Check=FAILING_CHECK),), "critical"),
    Inspection("catalog instances", WHY, (lambda mesh: mesh.app.stop(),), "shop-1"),
    Inspection("status", "why http://shop.example:{port}/nowhere", (), "http-route/store"),
    Inspection("connect env", "why web db", (lambda mesh: mesh.register("db"),), "SHOP_ADDR"),
    Inspection("identity list", WHY, (revoke_the_certificate_of_shop,), "leaked"),
    Inspection("catalog external", STATUS, (remove("shop"), make_shop_external, fail_the_external_check), "saas"),
    Inspection("why", STATUS, ("identity revoke -service-id web-1", send()), "identity of web-1 is revoked"),
    Inspection("tap", STATUS, (respond_with_500, send()), "web (web-1) -> shop-1 GET /cart 500"),
]
LONG_RUNNING = ("connect", "gateway", "tap")


@pytest.fixture
async def mesh(tmp_path: Path) -> AsyncIterator[SmallMesh]:
    async with small_mesh(tmp_path) as running:
        yield running


async def state(mesh: SmallMesh) -> dict[str, Any]:
    """Return everything that an operator has declared, by a readable key."""
    get, found = mesh.node.get, {}
    for kind in stored_kinds():
        found |= {f"entry {kind} {row['Name']}": row["ModifyIndex"] for row in await get(f"/v1/config/{kind}")}
    for row in await get("/v1/connect/intentions"):
        found[f"intention {row['SourceName']} {row['DestinationName']}"] = row
    found |= {f"revocation {row['Value']}": row for row in await get("/v1/connect/revocations")}
    for id, row in (await get("/v1/agent/services")).items():
        found[f"instance {id}"] = row["Service"], row.get("Kind"), (row.get("Proxy") or {}).get("Upstreams")
    checks = await get("/v1/agent/checks")
    return found | {f"maintenance {row['ServiceID']}": True for id, row in checks.items() if "maintenance" in id}


def changes(before: dict[str, Any], after: dict[str, Any]) -> set[str]:
    return {key for key in before.keys() | after.keys() if before.get(key) != after.get(key)}


async def problems(mesh: SmallMesh, case: Case) -> dict[str, str]:
    """Return the remedy of each problem that the case's diagnosis reports."""
    if case.diagnosis == STATUS:
        return {problem["Text"]: problem["Remedy"] for problem in (await mesh.status())["Troubles"]}
    code, output = await mesh.lictor(*case.diagnosis.format(port=mesh.port).split(), "-json")
    result = json.loads(output)
    return {result["Text"]: result["Remedy"]} if code else {}


async def advised_command(mesh: SmallMesh, case: Case) -> list[str]:
    """Break the mesh, and return the words of the command that is advised."""
    for step in case.breakage:
        if isinstance(step, str):
            await mesh.run(*step.split())
        else:
            await (mesh.write(step) if isinstance(step, dict) else step(mesh))

    def matching(found: dict[str, str]) -> list[list[str]]:
        commands = (words for remedy in found.values() for words in commands_in(remedy))
        return [words for words in commands if command_name(words) == case.command]

    words = matching(await poll(lambda: problems(mesh, case), matching))[0]
    return [{"PORT": str(mesh.app.port), "NAME": "egress"}.get(word, word) for word in words]


@pytest.mark.parametrize("case", REPAIRS, ids=lambda case: f"{case.function}: {case.command}")
async def test_a_repair_solves_the_problem_and_changes_nothing_else(
    mesh: SmallMesh, case: Repair, tmp_path: Path
) -> None:
    words = await advised_command(mesh, case)
    if case.entry:
        (path := tmp_path / "entry.json").write_text(json.dumps(case.entry))
        words.append(str(path))
    before = await state(mesh)
    await (mesh.spawn(*words) if case.command in LONG_RUNNING else mesh.run(*words))
    # A service that has only just been registered still needs its sidecar.
    next_problem = "has no running sidecar" if case.command == "services register" else None
    await poll(
        lambda: problems(mesh, case), lambda found: all(next_problem and next_problem in text for text in found)
    )
    after = await poll(lambda: state(mesh), lambda after: changes(before, after) >= case.changes)
    assert changes(before, after) == case.changes


@pytest.mark.parametrize("case", INSPECTIONS, ids=lambda case: case.command)
async def test_an_inspection_shows_the_object_and_changes_nothing(mesh: SmallMesh, case: Inspection) -> None:
    words = await advised_command(mesh, case)
    before = await state(mesh)
    if case.command in LONG_RUNNING:
        output = (await mesh.spawn(*words)).stdout
        assert output is not None
        await poll(lambda: asyncio.wait_for(output.readline(), PATIENCE_S), lambda line: case.shows in line.decode())
    else:
        await poll(lambda: mesh.lictor(*words), lambda result: case.shows in result[1] and "Error:" not in result[1])
    assert changes(before, await state(mesh)) == set()
