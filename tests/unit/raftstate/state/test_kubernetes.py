"""Routes are derived from five tables, so a query must watch every change that can affect it."""

import random

from raftstate.model.rows.auth_method import AuthMethod, MethodConfig
from raftstate.model.rows.catalog import Check, ServiceInstance, ServiceProxy
from raftstate.model.rows.kubernetes import KubernetesPod, KubernetesService, PortMapping
from raftstate.state import commands as c
from tests.support.state.log import Log

NODE = "prod-a"
QUERIES = [
    ("catalog.virtual_addresses", {}),
    ("kubernetes.services", {}),
    ("kubernetes.ports", {"node": NODE, "id": "1"}),
    *(("kubernetes.endpoints", {"address": address}) for address in ("10.96.0.1", "10.1.0.1")),
    *(
        (query, {"service": "a_shop"})
        for query in ("health.connect", "health.service", "catalog.service", "catalog.ports")
    ),
]


def random_command(rng: random.Random) -> c.Command:
    id = rng.choice("12")
    name = rng.choice("ab")
    identity = f"k8s_shop_{id}"
    address = f"10.1.0.{id}"
    sidecar = f"{id}-sidecar-proxy"
    labels = rng.choice([{}, {"app": "a"}, {"app": "a", "v": "2"}])
    ports = (PortMapping("x", 80, rng.choice([80, 81])), PortMapping("y", 90, 90))[: rng.choice([1, 2])]
    service = KubernetesService(
        "prod", "shop", name, (f"10.96.0.{id}",), ports, labels, (address,), rng.random() < 0.3
    )
    proxy = ServiceProxy(identity, id)
    additions = [
        c.UpsertAuthMethod(AuthMethod("k8s-prod", "kubernetes", MethodConfig(namespaces={"shop": {}}))),
        c.SetKubernetesServices("prod", (service,)),
        c.SetKubernetesPods(NODE, (KubernetesPod(NODE, id, identity, "prod", "shop", id, (address,), labels),)),
        c.RegisterService(ServiceInstance(NODE, id, identity, address=address, port=80)),
        c.RegisterService(ServiceInstance(NODE, sidecar, "proxy", "connect-proxy", address=address, proxy=proxy)),
        c.RegisterCheck(Check(NODE, id, status=rng.choice(["passing", "critical"]), service_id=sidecar)),
        c.SetConfigEntry("service-defaults", identity, {"Protocol": rng.choice(["tcp", "http"])}),
        c.DeregisterService(NODE, "a_shop"),
    ]
    removals = [
        c.DeleteAuthMethod("k8s-prod"),
        c.SetKubernetesServices("prod", (), (("shop", "a"), ("shop", name))),
        c.SetKubernetesPods(NODE, (), (id,)),
        c.DeregisterService(NODE, rng.choice([id, sidecar])),
        c.RegisterService(ServiceInstance(NODE, "a_shop", "a_shop")),
    ]
    return rng.choice(additions * 3 + removals)


def test_a_changed_result_wakes_its_watchers_and_has_a_higher_index() -> None:
    rng = random.Random(1)
    log = Log()
    log.node(NODE)
    log.node("k8s-sync-prod")
    changed = set()
    for _ in range(1000):
        results = [log.ask(query, **params) for query, params in QUERIES]
        command = random_command(rng)
        touched = log.apply(command).touched
        for (query, params), before in zip(QUERIES, results, strict=True):
            after = log.ask(query, **params)
            assert after.index >= before.index, (query, command)
            if after.value != before.value:
                assert touched.intersection(before.watch), (query, command)
                assert after.index > before.index, (query, command)
                changed.add(query)
    assert changed == {query for query, _ in QUERIES}
