"""An exploration fails each faulty application of the corpus for the right reason, and passes each correct one.

``LICTOR_EXPLORATIONS=20 pytest tests/e2e/local_cluster/test_explored_apps.py`` explores each of them 20 times.
"""

import os
import re
import subprocess
import uuid
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import grpc
import pytest

from pytest_lictor import MeshError
from tests.support.apps.postgres import postgres_as
from tests.support.nodes.processes import need
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = [pytest.mark.external, pytest.mark.slow]

EXPLORATIONS = int(os.environ.get("LICTOR_EXPLORATIONS", "1"))


@pytest.fixture(scope="module")
def database(tmp_path_factory):
    """A connection to a server that accepts both TLS and plaintext, as Debian's does."""
    psycopg = pytest.importorskip("psycopg")
    need("openssl")
    folder = tmp_path_factory.mktemp("certificate")
    request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=db"
    subprocess.run([*request.split(), "-keyout", "key.pem", "-out", "cert.pem"], cwd=folder, check=True)

    def accepts(mode):
        with suppress(psycopg.OperationalError), connect(sslmode=mode):
            return True

    with postgres_as(folder, tls=True) as port:
        connect = partial(
            psycopg.connect, host="127.0.0.1", port=port, user="app", dbname="postgres", autocommit=True
        )
        wait_until(lambda: accepts("require"))
        with connect() as db:
            Path(db.execute("SHOW hba_file").fetchone()[0]).write_text("host all all 127.0.0.1/32 trust\n")
            db.execute("SELECT pg_reload_conf(); CREATE UNLOGGED TABLE orders (id text PRIMARY KEY)")
            wait_until(lambda: accepts("disable"))
            yield db


@pytest.fixture(scope="module")
def shop(start_mesh, database):
    with start_mesh(servers=1, clients=0, cwd=Path(__file__).with_name("explored_apps")) as mesh:
        api = mesh.service("api", "python upstreams.py", protocol="http")
        stock = mesh.service("stock", "python upstreams.py grpc")
        db = mesh.service("db", port=database.info.port)
        mesh.allow("app", api, stock, db)
        app = mesh.service("app", "python apps.py", upstreams=[api, stock, db], env={"PGSSLMODE": "disable"})
        with grpc.insecure_channel(str(stock.endpoint), [("grpc.enable_http_proxy", 0)]) as channel:
            counters = {
                "api": lambda: api.get("/orders").json(),
                "stock": lambda: int(channel.unary_unary("/shop.Stock/Count")(b"", PATIENCE_S)),
                "db": lambda: database.execute("SELECT count(*) FROM orders").fetchone()[0],
            }
            yield SimpleNamespace(mesh=mesh, app=app, counters=counters)


def order(shop, name=""):
    return shop.app.endpoint.request("POST", name or str(uuid.uuid4()), timeout=PATIENCE_S)


def is_saved_once(shop, run, upstream):
    before = shop.counters[upstream]()
    status = order(shop).status
    assert status == 200 or run.faults
    assert status != 200 or shop.counters[upstream]() == before + 1


def always_responds(shop, run):
    assert order(shop).status == 200


def accepts_anything(shop, run):
    order(shop)


def is_complete(shop, run):
    response = order(shop)
    assert response.status == 200 or run.faults
    assert response.status != 200 or response.text == "abcd"


def forgets_errors(shop, run):
    name = str(uuid.uuid4())
    order(shop, name)
    assert order(shop, name).text == "5" or run.faults[0].endswith("down")


CORPUS = {
    "Retry": (partial(is_saved_once, upstream="api"), r"POST /orders #1: lost reply\n"),
    "Parallel": (always_responds, r"WHERE id = \$1 \[2\] #1: reset\n"),
    "BesidePoller": (always_responds, r"SELECT count\(\*\) FROM orders #1: reset\n"),
    "Job": (always_responds, r"GET /jobs #1: reset \(the application did not recover\)"),
    "Cache": (forgets_errors, r"GET /prices/\* #1: reset\n"),
    "Outage": (partial(is_saved_once, upstream="db"), r"INSERT INTO orders .* #1: down\n"),
    "Conflict": (accepts_anything, r"INSERT INTO orders .* #1: error 40001 \(the application did not recover\)"),
    "Throttled": (partial(is_saved_once, upstream="api"), r"POST /orders #1: error 429\n"),
    "GrpcStatus": (partial(is_saved_once, upstream="stock"), r"shop.Stock/Add #1: error NOT_FOUND\n"),
    "CutBody": (is_complete, r"GET /export #1: cut reply\n"),
    "CutStream": (is_complete, r"shop.Stock/List #1: cut reply\n"),
    "CutRows": (is_complete, r"SELECT unnest.* #1: cut reply\n"),
}
"""The test of each application, and the failure of its faulty version. An outage may reveal the same bug again."""


def failure_of(shop, name, version):
    """Explore a fresh application, and return why that has failed; empty if it has passed without a warning."""
    check, _ = CORPUS[name]
    assert shop.app.endpoint.request("PUT", f"/{name}/{version}").status == 200
    try:
        for run in shop.mesh.explore(faults="all", recovery=5, strict=True):
            with run:
                check(shop, run)
    except (AssertionError, MeshError) as error:
        return str(error) or repr(error)
    finally:
        shop.mesh.checks.run()
        shop.mesh.take_summaries()
    return ""


@pytest.mark.parametrize("name", CORPUS)
def test_a_correct_application_passes(shop, name):
    failures = [failure_of(shop, name, "correct") for _ in range(EXPLORATIONS)]
    assert not any(failures), "\n\n".join(filter(None, failures))


@pytest.mark.parametrize("name", CORPUS)
def test_a_faulty_application_fails(shop, name):
    expected = re.compile(rf"^(1 of \d+ runs failed: )?app -> \w+, .*{CORPUS[name][1]}", re.MULTILINE)
    failures = [failure_of(shop, name, "faulty") for _ in range(EXPLORATIONS)]
    wrong = [failure or "it has passed" for failure in failures if not expected.search(failure)]
    assert not wrong, "\n\n".join(wrong)
