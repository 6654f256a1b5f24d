"""Which connections a revocation closes at an Envoy and which stay open, for both kinds of caller."""

import contextlib

import pytest

from raftstate.model.values.caller_name import caller_name
from tests.support.envoy.calls import ENDED_S, answer, chains, ends, untouched
from tests.support.envoy.sidecars import (
    ENVOY,
    GREETING,
    LICTOR,
    TIMEOUT_S,
    allow,
    call,
    echo,
    forbid,
    restore,
    revoke,
    stand,
    upstream,
)
from tests.support.envoy.workloads import Stranger, busy
from tests.support.nodes.processes import Mesh
from tests.support.promises import Since, wait_until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("kind", [ENVOY, LICTOR])
def test_a_denial_closes_only_that_callers_connections(stage: Mesh, kind: str) -> None:
    other = LICTOR if kind == ENVOY else ENVOY
    with echo() as port:
        stand(stage, ENVOY, "vault", port, host=1)
        for name, of in (("shop", kind), ("till", kind), ("kiosk", other)):
            allow(stage, name, "vault")
            stand(stage, of, name, 0, "-upstreams", "vault")
        wait_until(
            lambda: {f"{name}:{name}-1" for name in ("shop", "till", "kiosk")} <= chains(stage, "vault-2"), TIMEOUT_S
        )
        shop, till, kiosk = (upstream(stage, f"{name}-1", "vault") for name in ("shop", "till", "kiosk"))
        with busy(shop, till, kiosk) as (shops, tills, kiosks):
            allow(stage, "somebody", "vault")
            untouched(stage, "vault-2", shops, tills, kiosks)
            since = Since()
            forbid(stage, "shop", "vault")
            ends(shops, since)
            assert call(shop) == b""
            untouched(stage, "vault-2", tills, kiosks)
            since = Since()
            body = {"Action": "deny"}
            stage.api().put("/v1/connect/intentions/exact", body, {"source": "kiosk", "destination": "vault"})
            ends(kiosks, since)
            untouched(stage, "vault-2", tills)
            allow(stage, "shop", "vault")
            wait_until(lambda: call(shop) != b"", TIMEOUT_S, explain=lambda: "it may come again")
            untouched(stage, "vault-2", tills)


def test_a_denial_under_allow_all_closes_the_denied_callers_connections(stage: Mesh) -> None:
    allow(stage, "*", "vault")
    with echo() as port:
        stand(stage, ENVOY, "vault", port, host=1)
        stand(stage, ENVOY, "shop", 0, "-upstreams", "vault")
        stand(stage, LICTOR, "till", 0, "-upstreams", "vault")
        wait_until(lambda: {"shop", "till"} <= chains(stage, "vault-2"), TIMEOUT_S)
        with busy(upstream(stage, "shop-1", "vault"), upstream(stage, "till-1", "vault")) as (shops, tills):
            # A service that comes is told apart from now on, and nobody else notices.
            stage.api(1).put("/v1/agent/service/register", {"Name": "newcomer", "ID": "newcomer-2"})
            wait_until(lambda: "newcomer" in chains(stage, "vault-2"), TIMEOUT_S)
            untouched(stage, "vault-2", shops, tills)
            since = Since()
            body = {"Action": "deny"}
            stage.api().put("/v1/connect/intentions/exact", body, {"source": "till", "destination": "vault"})
            ends(tills, since)
            untouched(stage, "vault-2", shops)


@pytest.mark.parametrize(("gone", "stays"), [(ENVOY, LICTOR), (LICTOR, ENVOY)])
def test_revoking_an_instance_leaves_other_instances_of_its_service_connected(
    stage: Mesh, gone: str, stays: str
) -> None:
    allow(stage, "shop", "vault")
    with echo() as port:
        stand(stage, ENVOY, "vault", port, host=1)
        stand(stage, gone, "shop", 0, "-upstreams", "vault")
        stand(stage, stays, "shop", 0, "-upstreams", "vault", host=1)
        wait_until(lambda: {"shop:shop-1", "shop:shop-2"} <= chains(stage, "vault-2"), TIMEOUT_S)
        first = upstream(stage, "shop-1", "vault")
        with busy(first, upstream(stage, "shop-2", "vault", host=1)) as (ones, twos):
            since = Since()
            revoke(stage, "shop-1")
            ends(ones, since)
            assert call(first) in (b"", GREETING), "it may hear the greeting of an app that speaks first"
            untouched(stage, "vault-2", twos)
            restore(stage, "shop-1")
            wait_until(lambda: call(first) == b"one hello\n", TIMEOUT_S)
            untouched(stage, "vault-2", twos)


def test_a_caller_that_lies_about_its_name_gains_nothing(stage: Mesh) -> None:
    allow(stage, "shop", "vault")
    allow(stage, "till", "vault")
    with echo() as port:
        stand(stage, ENVOY, "vault", port)
        stand(stage, LICTOR, "shop", 0, "-upstreams", "vault")
        public = stage.api().get("/v1/agent/service/vault-1-sidecar-proxy").json()["Port"]
        wait_until(lambda: {"shop:shop-1", "shop", "till"} <= chains(stage, "vault-1"), TIMEOUT_S)
        shop, till, other = (Stranger(stage, name) for name in ("shop", "till", "other"))
        echoed = b"one hello\n"
        wait_until(lambda: till.call(public, None) == echoed, TIMEOUT_S, explain=lambda: "a name is not needed")
        assert till.call(public, "vault.default.dc1.internal") == echoed, "what others put there does not matter"
        assert till.call(public, caller_name("till", "till-7")) == echoed
        for lie in (caller_name("shop", "shop-1"), caller_name("shop", "shop-9")):
            assert till.call(public, lie) == b"", "another service's name"
            assert other.call(public, lie) == b"", "of one that may not come at all"
        assert shop.call(public, caller_name("shop", "shop-1")) == b"", "another instance's name"
        assert shop.call(public, caller_name("shop", "shop-9")) == echoed
        with contextlib.ExitStack() as held:
            names = (None, "vault.example", caller_name("till", "till-7"))
            lives = [held.enter_context(till.connect(public, name)) for name in names]
            assert [answer(one) for one in lives] == [echoed] * 3
            since = Since()
            forbid(stage, "till", "vault")
            for live in lives:
                wait_until(lambda one=live: answer(one) == b"", TIMEOUT_S)
            since.took(ENDED_S, "the withdrawal, whatever name it gave,")


@pytest.mark.parametrize("kind", [ENVOY, LICTOR])
def test_calls_to_a_revoked_instance_close_and_calls_to_other_services_continue(stage: Mesh, kind: str) -> None:
    for name in ("store", "vault"):
        allow(stage, "shop", name)
    with echo("one") as first, echo("two") as second:
        stand(stage, kind, "store", first)
        stand(stage, ENVOY, "vault", second)
        stand(stage, ENVOY, "shop", 0, "-upstreams", "store,vault")
        store, vault = (upstream(stage, "shop-1", name) for name in ("store", "vault"))
        with busy(store, vault) as (stores, vaults):
            stand(stage, kind, "store", second, host=1)
            wait_until(lambda: {call(store) for _ in range(4)} == {b"one hello\n", b"two hello\n"}, TIMEOUT_S)
            since = Since()
            revoke(stage, "store-1")
            try:
                ends(stores, since)
                # The callee may have ended them before the caller's Envoy knew: a call may yet come to it, in vain.
                wait_until(lambda: {call(store) for _ in range(6)} == {b"two hello\n"}, TIMEOUT_S)
                untouched(stage, "shop-1", vaults)
            finally:
                restore(stage, "store-1")


@pytest.mark.parametrize("kind", [ENVOY, LICTOR])
@pytest.mark.usefixtures("without_draining")
def test_a_deregistered_instances_envoy_closes_its_calls(stage: Mesh, kind: str) -> None:
    allow(stage, "shop", "store")
    with echo("one") as first, echo("two") as second:
        stand(stage, ENVOY, "store", first)
        stand(stage, kind, "shop", 0, "-upstreams", "store")
        store = upstream(stage, "shop-1", "store")
        with busy(store) as (ones,):
            stand(stage, ENVOY, "store", second, host=1)
            wait_until(lambda: call(store) == b"two hello\n", TIMEOUT_S)
            with busy(*[store] * 4) as more:
                wait_until(lambda: all(one.answered_by for one in (ones, *more)), TIMEOUT_S)
                since = Since()
                stage.api().put("/v1/agent/service/deregister/store-1")
                ends(ones, since)
                for one in more:
                    if one.answered_by == b"one":
                        ends(one, since)
                # The callee's own Envoy may have ended them before the caller's knew, as above.
                wait_until(lambda: {call(store) for _ in range(6)} == {b"two hello\n"}, TIMEOUT_S)
                untouched(stage, "store-2", *(one for one in more if one.answered_by == b"two"))


def test_a_cluster_change_applies_immediately(stage: Mesh) -> None:
    """Envoy waits for its instances to be told anew, for 15 s when nobody does."""
    allow(stage, "shop", "store")
    with echo() as port:
        stand(stage, ENVOY, "store", port)
        stand(stage, ENVOY, "shop", 0, "-upstreams", "store")
        address = upstream(stage, "shop-1", "store")
        wait_until(lambda: call(address) == b"one hello\n", TIMEOUT_S)
        since = Since()
        limits = {"UpstreamConfig": {"Overrides": [{"Name": "store", "Limits": {"MaxConnections": 0}}]}}
        stage.api().put("/v1/config", {"Kind": "service-defaults", "Name": "shop", **limits})
        try:
            wait_until(lambda: call(address) == b"", TIMEOUT_S)
            since.took(5.0, "the change")
        finally:
            stage.api().write("DELETE", "/v1/config/service-defaults/shop")
