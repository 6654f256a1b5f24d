"""The pytest plugin in a user's project: the examples, a failure's report, and what is left afterwards."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from cli.local.cluster.processes import DEAD, Process
from tests.support.promises import wait_until

ROOT = Path(__file__).parents[3]
EXAMPLE = ROOT / "examples/checkout"
ORDERS = ROOT / "examples/orders"
SMALL = """
import os, pytest
@pytest.mark.mesh(servers=1, clients=0)
def test_it(mesh):
    api = mesh.service("api", "python api.py", protocol="http")
"""


def run_pytest(project: Path, text: str, example: Path = EXAMPLE) -> subprocess.CompletedProcess[str]:
    """Run a test file in a project that has modules with the names of Lictor's packages."""
    shutil.copytree(example, project, ignore=shutil.ignore_patterns("test_*"), dirs_exist_ok=True)
    (project / "test_it.py").write_text(text)
    for name in ("cli", "node", "proxy"):
        (project / f"{name}.py").write_text("raise SystemExit('the module of the project was imported')")
    variables = {"PYTHONPATH": f"{project}:{ROOT / 'packaging/plugins'}", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "pytest_lictor.plugin", "-Werror", "--basetemp", "scratch"]
    return subprocess.run(
        command, cwd=project, env=os.environ | variables, capture_output=True, text=True, check=False
    )


def assert_passes(project: Path, text: str) -> None:
    done = run_pytest(project, text)
    assert (done.returncode, "1 passed" in done.stdout) == (0, True), done.stdout + done.stderr


@pytest.mark.slow
def test_the_manuals_test_finds_the_retry_bug(tmp_path):
    page = (ROOT / "docs/tasks/explore-faults.md").read_text()
    text = (ORDERS / "test_orders.py").read_text()
    assert text in page
    result = re.findall(r"\d+ of \d+ runs failed: .*", page)[0]
    report = run_pytest(tmp_path, text, ORDERS).stdout
    assert f"_\n{result}\n" in report, report
    shown = re.search(rf"    {result}\n(.*?Logs:\n)", (ROOT / "docs/tasks/explore-faults.md").read_text(), re.DOTALL)[
        1
    ]
    assert re.sub("(?m)^    ", "", shown).replace("test_orders", "test_it") in report, report
    assert len(report.partition("= FAILURES =")[2].splitlines()) < 30, report
    assert "shop-1 | charging order" in report
    assert "POST /charges #1" in (tmp_path / "scratch/mesh0/exploration-1.html").read_text()


@pytest.mark.slow
def test_the_fixed_shop_passes(tmp_path):
    fixed = shutil.copytree(ORDERS, tmp_path / "examples/orders")
    subprocess.run(["git", "apply", "examples/orders/fix.patch"], cwd=tmp_path, check=True)
    text = "import pytest\n@pytest.mark.mesh(servers=1, clients=0)\n" + (ORDERS / "test_orders.py").read_text()
    done = run_pytest(tmp_path / "project", text, fixed)
    assert done.returncode == 0, done.stdout
    summary = "21 of 21 runs passed\nDependencies:\n  shop -> payments  the test passed; the failed call was repeated"
    assert summary in done.stdout


@pytest.mark.slow
def test_a_fault_is_injected_and_replayed_by_name(tmp_path):
    text = """
import pytest
from pytest_lictor import MeshError
@pytest.mark.mesh("cluster.toml", servers=1, clients=0, explore=True)
def test_it(mesh):
    shop = mesh.services["shop"]
    user = mesh.service("user", upstreams=[shop])
    mesh.allow(shop, "payments")

    def order():
        before = mesh.services["payments"].get().json()
        shop.endpoint.request("POST")
        return mesh.services["payments"].get().json() - before

    with mesh.inject("shop -> payments, POST /charges #2: lost reply"):
        assert [order(), order(), order()] == [1, 2, 1]
    with pytest.raises(MeshError, match="POST /charges #1"), mesh.inject("shop -> payments, GET /: reset"):
        order()
    with pytest.raises(AssertionError, match="2 == 1"):
        for run in mesh.explore(only="shop -> payments, POST /charges: lost reply"):
            with run:
                assert order() == 1
    with pytest.raises(MeshError, match=r"(?s)tested nothing.*user -> shop: the service has no command"):
        for run in mesh.explore():
            with run:
                pass
    with pytest.raises(MeshError, match="a run was not used"):
        list(mesh.explore())
"""
    (tmp_path / "cluster.toml").write_text(
        '[services.payments]\ncommand = "python payments.py"\nport = 9000\n'
        '[services.shop]\ncommand = "python shop.py"\nport = 9001\nupstreams = ["payments"]\nshared_proxy = true\n'
    )
    done = run_pytest(tmp_path, text, ORDERS)
    assert done.returncode == 0, done.stdout


UNSOUND_TESTS = """
import pytest
pytestmark = pytest.mark.mesh(servers=1, clients=0)
@pytest.fixture(scope="module")
def mesh(shared_mesh):
    shared_mesh.service("payments", "python payments.py")
    shared_mesh.service("shop", "python shop.py", upstreams=["payments"])
    return shared_mesh
def charges(mesh):
    before = mesh.services["payments"].get().json()
    mesh.services["shop"].endpoint.request("POST")
    return mesh.services["payments"].get().json() - before
def explore(mesh, check=lambda count: None, **options):
    for run in mesh.explore(**options):
        with run:
            check(charges(mesh))

def test_denied(mesh):
    explore(mesh)
def test_denied_injection(mesh):
    with mesh.inject("shop -> payments: down"):
        charges(mesh)
def test_allowed(mesh):
    mesh.allow("shop", "payments")
    explore(mesh)
def test_return(mesh):
    for run in mesh.explore():
        with run:
            if charges(mesh) and run.faults:
                return
@pytest.mark.parametrize("leave", ["break", "skip"])
def test_leaves_after_a_failure(mesh, leave):
    for run in mesh.explore(faults="lost reply"):
        with run:
            assert charges(mesh) == 1
        if run.faults:
            break
    if leave == "skip":
        pytest.skip()
def test_skip(mesh):
    explore(mesh, lambda count: pytest.skip())
def test_caught_clean_run(mesh):
    with pytest.raises(ZeroDivisionError):
        explore(mesh, lambda count: 1 / 0)
def test_no_loop(mesh):
    mesh.explore()
def test_with(mesh):
    with mesh.explore():
        pass
def test_budget(mesh):
    with pytest.warns(UserWarning, match="ended early"):
        explore_slowly(mesh)
def test_strict_budget(mesh):
    explore_slowly(mesh, strict=True)
def explore_slowly(mesh, **options):
    now = [0]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("pytest_lictor.explore.explorer.time", type("", (), {"monotonic": lambda: now[0]}))
        for run in mesh.explore(**options):
            with run:
                charges(mesh)
                now[0] += 1000 * len(run.faults)
def test_unused_injection(mesh):
    mesh.inject("shop -> payments, GET /old: reset")
    charges(mesh)
    mesh.heal()
def test_injection_ended_by_an_expected_exception(mesh):
    with pytest.raises(KeyError), mesh.inject("shop -> payments: down"):
        raise KeyError
def test_unused_replay(mesh):
    explore(mesh, only="shop -> payments, GET /old: reset", recovery=0)
def test_used_injection(mesh):
    mesh.inject("shop -> payments: down")
    assert charges(mesh) == 0
"""
VERDICTS = {
    "denied": 'No intention allows shop -> payments. Add: mesh.allow("shop", "payments")',
    "denied_injection": "No intention allows shop -> payments",
    "return": "left the loop of mesh.explore() before its end",
    "leaves_after_a_failure[break]": "1 of 1 runs failed",
    "leaves_after_a_failure[skip]": "1 of 1 runs failed",
    "caught_clean_run": "ZeroDivisionError",
    "no_loop": "made no run",
    "with": "it needs a loop",
    "strict_budget": "the exploration is incomplete",
    "unused_injection": "no call got the fault shop -> payments, GET /old #1: reset",
    "injection_ended_by_an_expected_exception": "no call got the fault shop -> payments: down",
    "unused_replay": "no call got the fault shop -> payments, GET /old #1: reset",
}


@pytest.mark.slow
def test_a_test_that_has_tested_nothing_fails(tmp_path):
    report = run_pytest(tmp_path, UNSOUND_TESTS, ORDERS).stdout
    _, *parts = re.split(r"^_+ test_(\S+) _+$", report.partition("short test summary")[0], flags=re.MULTILINE)
    failures = dict(zip(parts[::2], parts[1::2], strict=True))
    assert failures.keys() == VERDICTS.keys(), report
    for name, message in VERDICTS.items():
        assert message in failures[name], report
    assert f"{len(VERDICTS)} failed, 3 passed, 1 skipped in" in report


@pytest.mark.slow
def test_the_checkout_example_passes(tmp_path):
    text = (EXAMPLE / "test_checkout.py").read_text()
    assert text in (ROOT / "docs/tasks/chaos-testing.md").read_text()
    assert_passes(tmp_path, text)


@pytest.mark.quick
def test_the_failover_example_passes(tmp_path):
    assert_passes(tmp_path, (ROOT / "examples/test_failover.py").read_text())


@pytest.mark.slow
def test_a_failure_is_explained(tmp_path):
    steps = """
    web = mesh.service("web", upstreams=[api])
    mesh.allow(web, api)
    with mesh.traffic(web.upstream(api)) as calls:
        api.stop()
        calls.wait_for(5)
    assert calls.failed == []
    """
    report = run_pytest(tmp_path, SMALL + steps).stdout
    assert re.search(r"s  stop api-1\n.* \d+ failed: HTTP 50", report), report
    assert re.search(r"lictor why web api -+\n.*api", report), report
    assert report.index("logs/api-1.log") < report.index("mesh timeline")


@pytest.mark.slow
def test_the_report_shows_the_mesh_at_the_failure(tmp_path):
    steps = """
    with api.kill():
        assert False

@pytest.mark.mesh(servers=1, clients=0)
def test_after_an_expected_exception(mesh):
    db = mesh.service("db", "python api.py")
    with pytest.raises(KeyError), db.kill():
        raise KeyError
    assert False
    """
    report = run_pytest(tmp_path, SMALL + steps).stdout
    assert re.search(r"^api-1 .* dead ", report, re.MULTILINE), report
    assert re.search(r"^db-1 .* running ", report, re.MULTILINE), report


@pytest.mark.slow
def test_env_has_an_upstreams_address_and_instances_have_meta(tmp_path):
    steps = """
    env = {"API_URL": "http://{upstream.api}/{meta.version}"}
    command = ["sh", "-c", "echo calls $API_URL; exec python api.py"]
    web = mesh.service("web", command, upstreams=[api], env=env, meta={"version": "v{replica}"}, replicas=2)
    assert f"calls http://{web.instances[1].upstream(api)}/v2" in web.instances[1].logs()
    rows = mesh.leader.api.get("/v1/catalog/service/web").json()
    assert {row["ServiceID"]: row["ServiceMeta"]["version"] for row in rows} == {"web-1": "v1", "web-2": "v2"}
    """
    assert_passes(tmp_path, SMALL + steps)


@pytest.mark.slow
def test_mistakes_with_intentions_get_advice(tmp_path):
    done = run_pytest(
        tmp_path,
        SMALL
        + """
    from pytest_lictor import MeshError
    mesh.run("services register -name gone -id gone-7")
    mesh.run("services deregister -id gone-7")
    mesh.allow("later", api, "gone", "gone-7", "*")
    mesh.service("later")
    with pytest.raises(MeshError, match="call mesh.allow"), mesh.deny("later", "apo"):
        pass
""",
    )
    assert done.returncode == 0, done.stdout  # although the project turns warnings into errors
    assert "1 passed" in done.stdout, done.stdout
    assert "allow() or deny() named 'apo', which never existed" in done.stdout


@pytest.mark.slow
def test_a_mesh_without_a_running_server_closes_without_waiting_for_one(tmp_path):
    text = """
import time
from pytest_lictor import Mesh
def test_it(tmp_path):
    with Mesh(tmp_path, servers=1, clients=1) as mesh:
        mesh.deny("later", "*")
        mesh.run("cluster kill server-1")
        started_at = time.monotonic()
    assert time.monotonic() - started_at < 30, "a client agent waits 40 s for a server"
"""
    assert_passes(tmp_path, text)


@pytest.mark.slow
def test_no_process_outlives_a_killed_pytest(tmp_path):
    steps = """
    api.pause()
    os.system(f"cp {mesh.directory}/run/*.pid .")
    os.kill(os.getpid(), 9)
    """
    assert run_pytest(tmp_path, SMALL + steps).returncode == -signal.SIGKILL
    rows = [json.loads(file.read_text()) for file in tmp_path.glob("*.pid")]
    processes = [Process(row["pid"], row["started"]) for row in rows]
    assert len(processes) == 2
    wait_until(lambda: all(process.state() == DEAD for process in processes))


def test_a_run_without_a_mesh_loads_only_the_fixtures(tmp_path):
    loaded = "{name for name in sys.modules if name.startswith('pytest_lictor.')}"
    assert_passes(tmp_path, f"import sys\ndef test_it():\n    assert {loaded} == {{'pytest_lictor.plugin'}}")
