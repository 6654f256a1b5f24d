"""``lictor intentions simulate`` agrees with real calls through real sidecars.

`tests/property/test_predictions.py` tries thousands of such changes in one process.
"""

import http.client
import json
import signal
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing
from random import Random

import pytest

from raftstate.model.proxy.applied_config import APPLIED_PATH
from raftstate.model.rows.intention import MODE_KEY, RECORD
from tests.support.apps.threads import QuietHandler, serving_http
from tests.support.nodes.processes import Mesh
from tests.support.promises import PATIENCE_S, wait_until
from tests.support.traffic.generated_changes import (
    CALLERS,
    HEADERS,
    Call,
    Rows,
    keyed,
    mistake,
    random_calls,
    random_change,
    with_id,
)

pytestmark = pytest.mark.slow

ENDPOINTS = [("api", "api-1", ""), ("shop", "shop-1", "")]
DESTINATIONS = ["api", "shop", "shop", "*", "api:api-1"]
OPEN = keyed([{"SourceName": "*", "DestinationName": "*", "Action": "allow"}])
CHANGES = 10


class App(QuietHandler):
    """Answers everything."""

    def do_GET(self) -> None:
        self.answer(200, b"ok")

    do_POST = do_DELETE = do_GET


class Site:
    """Three callers and two services, which record their calls."""

    def __init__(self, lictor: Mesh, app_port: int) -> None:
        self._lictor = lictor
        self._api = lictor.api()
        self._file = lictor.directory / "intentions.json"
        keys = {"Remote": {"URI": f"http://127.0.0.1:{app_port}/keys"}}
        self._api.put("/v1/config", {"Kind": "jwt-provider", "Name": "login", "JSONWebKeySet": keys})
        for service, instance, _ in ENDPOINTS:
            defaults = {"Kind": "service-defaults", "Name": service, "Protocol": "http", "Meta": {MODE_KEY: RECORD}}
            self._api.put("/v1/config", defaults)
            lictor.stand(service, instance, port=app_port)
        self._ports = {}
        for instance, service in CALLERS.items():
            lictor.stand(service, instance, upstreams="api,shop")
            for upstream, _, _ in ENDPOINTS:
                self._ports[instance, upstream] = int(lictor.upstream(instance, upstream.upper()).rpartition(":")[2])

    def passes(self, call: Call) -> bool:
        port = self._ports[call.caller, call.service]
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)) as connection:
            connection.request(call.method, call.path, headers=HEADERS)
            return connection.getresponse().status == 200

    def simulate(self, rules: Rows) -> tuple[int, list[dict[str, str]]]:
        self._save(rules)
        words = ("intentions", "simulate", "-prune", "-json", "-detailed-exitcode", str(self._file))
        result = self._lictor.lictor(*words, host=0, quiet=True, may_fail=True)
        return result.returncode, json.loads(result.stdout)

    def apply(self, rules: Rows) -> None:
        """Write the intentions, and wait until the sidecars have them."""
        self._save(rules)
        self._lictor.lictor("apply", "-prune", "-f", str(self._file), host=0, quiet=True)
        for service, instance, _ in ENDPOINTS:
            stored = self._api.get(f"/v1/connect/intentions/match?by=destination&name={service}").json()[service]
            wait_until(lambda: self._applied(instance) == _versions(stored))  # noqa: B023

    def _applied(self, instance: str) -> set[tuple[object, ...]]:
        return _versions(self._api.get(f"{APPLIED_PATH}/{instance}").json()["Intentions"])

    def _save(self, rules: Rows) -> None:
        rows = [{name.removesuffix("Name"): value for name, value in row.items()} for row in rules.values()]
        self._file.write_text(
            json.dumps({"Intentions": [{k: v for k, v in row.items() if k != "Ports"} for row in rows]})
        )


def _versions(rows: Iterable[dict[str, object]]) -> set[tuple[object, ...]]:
    return {(row["ID"], row["ModifyIndex"]) for row in rows}


@pytest.fixture
def site(lictor: Mesh) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(lictor, stack.enter_context(serving_http(App)))


def test_predictions_agree_with_real_calls(site: Site) -> None:
    rng = Random(1)
    forms = random_calls(rng, ENDPOINTS, set())
    site.apply(OPEN)
    wait_until(lambda: all(site.passes(with_id(rng, form)) for form in forms))
    codes = set()
    for _ in range(CHANGES):
        changed = random_change(rng, OPEN, DESTINATIONS)
        code, effects = site.simulate(changed)
        site.apply(changed)
        cut = [call for form in forms for _ in range(2) if not site.passes(call := with_id(rng, form))]
        assert not mistake(effects, cut, cut), (changed, effects)
        assert code == (2 if any(row["Effect"] != "allowed" for row in effects) else 0)
        codes.add(code)
        site.apply(OPEN)
    assert codes == {0, 2}


@pytest.mark.parametrize("how", ["stop", "reload"])
def test_a_stopping_sidecar_reports_its_last_calls(lictor: Mesh, how: str) -> None:
    job, store = f"job-{how}", f"store-{how}"  # the cluster remembers the other case
    api = lictor.api()
    api.put(f"/v1/connect/intentions/exact?source={job}&destination={store}", {"Action": "allow"})
    with serving_http(App) as app_port:
        lictor.stand(store, f"{store}-1", port=app_port)
        lictor.stand(job, f"{job}-1", upstreams=store)
        address = lictor.upstream(f"{job}-1", f"STORE_{how.upper()}")
        with closing(http.client.HTTPConnection(address, timeout=PATIENCE_S)) as connection:
            connection.request("GET", "/")
            assert connection.getresponse().status == 200
        if how == "reload":
            (sidecar,) = (item for item in lictor.backgrounds if item.name == f"{store}-1")
            sidecar.process.send_signal(signal.SIGUSR2)
            wait_until(lambda: "is the sidecar now" in sidecar.log.read_text())
        lictor.end_background(f"{store}-1")
    wait_until(lambda: job in {pair["Source"] for pair in api.get("/v1/mesh/seen").json()["Pairs"]})
