"""Commands and queries on a small catalog, drawn at random."""

from functools import cache
from typing import Any

from hypothesis import strategies as st
from msgspec import inspect

from raftstate.model.levels import LEVEL
from raftstate.model.rows.auth_method import AuthMethod, BindingRule
from raftstate.model.rows.autopilot import AutopilotConfig
from raftstate.model.rows.canary import Canary, Schedule
from raftstate.model.rows.catalog import (
    PASSING,
    STATUSES,
    Check,
    Node,
    ServiceInstance,
    ServiceProxy,
)
from raftstate.model.rows.certificates import CARoot, ExternalCaState, Revocation
from raftstate.model.rows.cluster_settings import ClusterSetting
from raftstate.model.rows.intention import Intention
from raftstate.model.rows.jwt import JwtRequirement, ProviderRef
from raftstate.model.rows.kv import ServiceCheck, Session
from raftstate.model.rows.linked_trust import LinkedTrust
from raftstate.model.rows.peering import ACTIVE, PeerDescription, Peering
from raftstate.model.rows.prepared_query import PreparedQuery, QueryTemplate, ServiceQuery
from raftstate.state import commands as c
from raftstate.state.families import handlers
from raftstate.state.levels import KEY

NODES = ("n1", "n2", "n3")


SERVICES = ("web", "db", "api")


INSTANCES = ("web-1", "web-2", "db-1", "web")


KEYS = ("a", "a/", "a/b", "a/b/c", "a/d", "b/é", "b")


PREFIXES = ("", "a", "a/", "a/b", "b/", "zz")


SESSIONS = ("s1", "s2", "s3")


CHECKS = ("serfHealth", "c1", "c2")


REFERENCES = (*SERVICES, "web-1", "db-1", "web:web-1", "*")


KINDS = ("service-defaults", "service-resolver")


nodes = st.builds(
    Node,
    node=st.sampled_from(NODES),
    address=st.sampled_from(("10.0.0.1", "10.0.0.2")),
    id=st.sampled_from(("", "id-1", "id-2", "id-3")),
    meta=st.sampled_from(({}, {"rack": "r1"})),
)


proxies = st.builds(ServiceProxy, destination_service_name=st.sampled_from(SERVICES))


services = st.one_of(
    st.builds(
        ServiceInstance,
        node=st.sampled_from(NODES),
        id=st.sampled_from(INSTANCES),
        service=st.sampled_from(SERVICES),
        tags=st.sampled_from(((), ("v1",), ("v1", "V2"), ("v1", "v1"))),
        port=st.sampled_from((0, 80, 90)),
        connect_native=st.booleans(),
    ),
    st.builds(
        ServiceInstance,
        node=st.sampled_from(NODES),
        id=st.sampled_from(("p1", "p2", "web-1")),
        service=st.sampled_from(("web-sidecar-proxy", "db-sidecar-proxy")),
        kind=st.just("connect-proxy"),
        proxy=proxies,
        port=st.sampled_from((80, 20000)),
    ),
)


checks = st.builds(
    Check,
    node=st.sampled_from(NODES),
    check_id=st.sampled_from(CHECKS),
    status=st.sampled_from(STATUSES),
    service_id=st.sampled_from(("", "", *INSTANCES, "p1")),
    output=st.sampled_from(("", "ok")),
)


intentions = st.builds(
    Intention,
    source_name=st.sampled_from(REFERENCES),
    destination_name=st.sampled_from(REFERENCES),
    id=st.sampled_from([f"i{number}" for number in range(20)]),
    action=st.sampled_from(("allow", "deny")),
)


sessions = st.builds(
    Session,
    id=st.sampled_from(SESSIONS),
    node=st.sampled_from(NODES),
    behavior=st.sampled_from(("release", "delete")),
    lock_delay=st.sampled_from((0, 15_000_000_000)),
    node_checks=st.sampled_from(((), ("serfHealth",))),
    service_checks=st.sampled_from(((), (ServiceCheck("c1"),))),
)


_key, _value = st.sampled_from(KEYS), st.sampled_from((b"", b"1", b"2"))


_session, _flags = st.sampled_from(SESSIONS), st.sampled_from((0, 7))


_cas = st.sampled_from((None, 0, 1, 2, 3, 4, 5, 6))


_index = st.integers(0, 8)


txn_ops = st.one_of(
    st.builds(
        c.TxnKV,
        verb=st.sampled_from(
            ("set", "cas", "lock", "unlock", "get", "get-or-empty", "get-tree", "check-index", "check-session",
             "check-not-exists", "delete", "delete-tree", "delete-cas")
        ),
        key=_key, value=_value, index=_index, session=_session,
    ),
    st.builds(c.TxnNode, verb=st.sampled_from(("get", "set", "cas", "delete")), node=nodes, index=_index),
    st.builds(c.TxnService, verb=st.sampled_from(("get", "set", "cas", "delete")), service=services, index=_index),
    st.builds(c.TxnCheck, verb=st.sampled_from(("get", "set", "delete-cas")), check=checks, index=_index),
)  # fmt: skip


_method = st.sampled_from(("m1", "m2"))


_root_id = st.sampled_from(("r1", "r2", "r3"))


_batch_changes = st.builds(
    c.BatchChange,
    st.one_of(
        st.builds(c.UpsertIntention, intentions, st.booleans()),
        st.builds(c.DeleteIntention, st.sampled_from([f"i{number}" for number in range(20)])),
        st.builds(c.KVSet, _key, _value, _flags),
        st.builds(c.KVDelete, _key),
        st.builds(
            c.SetConfigEntry,
            st.just("service-resolver"),
            st.sampled_from(SERVICES),
            st.sampled_from(({}, {"Redirect": {"Service": "web"}}, {"Failover": {"*": {"Service": "db"}}})),
        ),
        st.builds(c.DeleteConfigEntry, st.sampled_from(KINDS), st.sampled_from(SERVICES)),
    ),
    _cas,
)


_batches = st.builds(c.Batch, st.lists(_batch_changes, max_size=4).map(tuple))
_CANARIES = [Canary(name, "id", "version=v2", "", Schedule((5.0, 100.0), 1.0, 1)) for name in SERVICES]

BY_HAND: dict[type[c.Command], st.SearchStrategy[Any]] = {
    c.RegisterNode: st.builds(c.RegisterNode, nodes),
    c.RegisterService: st.builds(c.RegisterService, services),
    c.RegisterCheck: st.builds(c.RegisterCheck, checks),
    c.CatalogRegister: st.builds(
        c.CatalogRegister,
        nodes,
        st.one_of(st.none(), services),
        st.lists(checks, max_size=2).map(tuple),
        st.booleans(),
    ),
    c.DeregisterNode: st.builds(c.DeregisterNode, st.sampled_from(NODES)),
    c.RenameNode: st.builds(
        c.RenameNode, st.sampled_from(NODES), st.sampled_from(NODES), st.sampled_from(("", "id-1", "id-2"))
    ),
    c.DeregisterService: st.builds(c.DeregisterService, st.sampled_from(NODES), st.sampled_from((*INSTANCES, "p1"))),
    c.DeregisterCheck: st.builds(c.DeregisterCheck, st.sampled_from(NODES), st.sampled_from(CHECKS)),
    c.UpsertIntention: st.builds(c.UpsertIntention, intentions, st.booleans(), st.booleans()),
    c.DeleteIntention: st.one_of(
        st.builds(c.DeleteIntention, st.sampled_from(["", *(f"i{number}" for number in range(20))])),
        st.builds(c.DeleteIntention, st.just(""), st.sampled_from(REFERENCES), st.sampled_from(REFERENCES)),
    ),
    c.SetEntryJwt: st.builds(
        c.SetEntryJwt,
        st.sampled_from(SERVICES),
        st.sampled_from((None, JwtRequirement((ProviderRef("login"),)))),
        st.sampled_from((None, {}, {"owner": "ci"})),
    ),
    c.SetCAConfig: st.builds(c.SetCAConfig, trust_domain=st.sampled_from(("td1", "td2", "")), cas_index=_cas),
    c.SetClusterSetting: st.builds(
        c.SetClusterSetting,
        st.builds(ClusterSetting, name=st.sampled_from(["a", "b"]), field_value=st.sampled_from(["x", "y", "\n"])),
    ),
    c.SetAutopilot: st.builds(
        c.SetAutopilot,
        st.builds(AutopilotConfig, cleanup_dead_servers=st.booleans(), min_quorum=st.sampled_from((-1, 0, 3))),
        _cas,
    ),
    c.AddCARoot: st.builds(
        c.AddCARoot,
        st.builds(CARoot, id=_root_id, name=st.just("root"), root_cert=st.just("pem")),
        st.sampled_from((b"", b"sealed-1", b"sealed-2")),
        st.booleans(),
        st.sampled_from((None, "", "r1")),
    ),
    c.SetExternalCa: st.builds(
        c.SetExternalCa,
        st.builds(ExternalCaState, error=st.just("down")),
        _cas,
        _root_id,
        st.sampled_from(("", "pem")),
    ),
    c.RetireCARoot: st.builds(c.RetireCARoot, _root_id),
    c.Revoke: st.builds(
        c.Revoke, st.sampled_from(("instance", "service", "serial", "bad")), st.sampled_from(INSTANCES)
    ),
    c.RevokeOnNode: st.builds(
        c.RevokeOnNode, st.just("node"), st.sampled_from(INSTANCES), st.tuples(st.sampled_from(INSTANCES))
    ),
    c.Unrevoke: st.builds(c.Unrevoke, st.sampled_from(("instance", "service")), st.sampled_from(INSTANCES)),
    c.KVSet: st.builds(c.KVSet, _key, _value, _flags),
    c.KVDelete: st.builds(c.KVDelete, _key, _cas),
    c.KVDeleteTree: st.builds(c.KVDeleteTree, st.sampled_from(PREFIXES)),
    c.KVCas: st.builds(c.KVCas, _key, _value, _index),
    c.KVLock: st.builds(c.KVLock, _key, _value, _session),
    c.KVUnlock: st.builds(c.KVUnlock, _key, _value, _session),
    c.SessionCreate: st.builds(c.SessionCreate, sessions),
    c.SessionDestroy: st.builds(c.SessionDestroy, _session),
    c.SessionRenew: st.builds(c.SessionRenew, _session),
    c.Txn: st.builds(c.Txn, st.lists(txn_ops, max_size=4).map(tuple)),
    c.SetConfigEntry: st.one_of(
        st.builds(
            c.SetConfigEntry,
            st.sampled_from((*KINDS, "bad")),
            st.sampled_from(SERVICES),
            st.sampled_from(({"Protocol": "http"}, {"Protocol": "tcp"})),
            _cas,
        ),
        st.builds(
            c.SetConfigEntry,
            st.just("service-resolver"),
            st.sampled_from(SERVICES),
            st.sampled_from(({}, {"Redirect": {"Service": "web"}}, {"Failover": {"*": {"Service": "db"}}})),
            _cas,
        ),
        st.builds(
            c.SetConfigEntry,
            st.just("service-intentions"),
            st.sampled_from(("web", "*")),
            st.lists(st.sampled_from(("web", "db", "*", "web:web-1")), max_size=3).map(
                lambda names: {"Sources": [{"Name": name, "Action": "allow"} for name in names]}
            ),
            _cas,
        ),
    ),
    c.DeleteConfigEntry: st.one_of(
        st.builds(c.DeleteConfigEntry, st.sampled_from(KINDS), st.sampled_from(SERVICES), _cas),
        st.builds(c.DeleteConfigEntry, st.just("service-intentions"), st.sampled_from(("web", "db")), _cas),
    ),
    c.UpsertPreparedQuery: st.builds(
        c.UpsertPreparedQuery,
        st.builds(
            PreparedQuery,
            st.sampled_from(("q1", "q2")),
            st.builds(ServiceQuery, st.sampled_from(SERVICES)),
            st.sampled_from(("", "web", "WEB-")),
            _session,
            template=st.sampled_from((QueryTemplate(), QueryTemplate("name_prefix_match"))),
        ),
        st.booleans(),
    ),
    c.UpsertAuthMethod: st.builds(
        c.UpsertAuthMethod,
        st.builds(AuthMethod, _method, st.sampled_from(("jwt", "oidc")), description=st.sampled_from(("", "d"))),
        _cas,
    ),
    c.UpsertBindingRule: st.builds(
        c.UpsertBindingRule,
        st.builds(
            BindingRule, st.sampled_from(("b1", "b2")), _method, st.just("role"), st.sampled_from(("ops", "", "dev"))
        ),
        _cas,
    ),
    c.DeleteAuthMethod: st.builds(c.DeleteAuthMethod, _method),
    c.DeleteGlobalLoginTokens: st.builds(c.DeleteGlobalLoginTokens, _method),
    c.DeleteBindingRule: st.builds(c.DeleteBindingRule, st.sampled_from(("b1", "b2"))),
    c.DeletePreparedQuery: st.builds(c.DeletePreparedQuery, st.sampled_from(("q1", "q2"))),
    c.ForgetRequests: st.builds(c.ForgetRequests, st.sampled_from(("2026-01-01T00:00:20Z", "when"))),
    c.ExpireRequests: st.builds(c.ExpireRequests, st.integers(0, 30)),
    c.EndLockDelays: st.builds(c.EndLockDelays, st.tuples(st.tuples(st.integers(0, 30), st.just(15_000_000_000)))),
    c.Batch: _batches,
    c.SetCanary: st.builds(c.SetCanary, st.sampled_from(_CANARIES), st.none() | _batches),
    c.DeleteCanary: st.builds(c.DeleteCanary, st.sampled_from(SERVICES), st.integers(0, 30), _batches),
}
"""Commands whose fields must fit each other. All others are drawn by their type."""


_TEXTS = ("", "web", "db", "web-1", "n1", "s1", "r1", "q1", "m1", "a/b", "service", "f" * 64)
"""Names of all sorts, so that commands meet each other's rows."""


def drawn(form: inspect.Type) -> st.SearchStrategy[Any]:
    """Return values of a type as msgspec reads it."""
    match form:
        case inspect.StructType():
            return st.builds(form.cls, **{field.name: drawn(field.type) for field in form.fields})
        case inspect.UnionType():
            return st.one_of(map(drawn, form.types))
        case inspect.VarTupleType():
            return st.lists(drawn(form.item_type), max_size=2).map(tuple)
        case inspect.TupleType():
            return st.tuples(*map(drawn, form.item_types))
        case inspect.DictType():
            return st.dictionaries(st.sampled_from(_TEXTS), drawn(form.value_type), max_size=2)
        case inspect.StrType() | inspect.AnyType():
            return st.sampled_from(_TEXTS)
        case inspect.IntType():
            return st.integers(0, 8)
        case inspect.BoolType():
            return st.booleans()
        case inspect.BytesType():
            return st.sampled_from((b"", b"sealed"))
        case inspect.NoneType():
            return st.none()
        case inspect.EnumType():
            return st.sampled_from(form.cls)
        case inspect.FloatType():
            return st.sampled_from((0.0, 1.5, 60.0))
    raise TypeError(f"no values are known for {form}")


@cache
def commands_of(kind: type[c.Command]) -> st.SearchStrategy[c.Command]:
    """Return commands of one kind. Building the strategy takes longer than drawing from it."""
    return BY_HAND[kind] if kind in BY_HAND else drawn(inspect.type_info(kind))


def every_command() -> st.SearchStrategy[c.Command]:
    """Return commands of every family except a migration, during which keys cannot be queried."""
    kinds = [kind for kind in handlers() if not issubclass(kind, c.MigrationCommand)]
    return st.one_of([commands_of(kind) for kind in kinds])


commands: st.SearchStrategy[c.Command] = every_command()


SETUP: list[c.Command] = [
    *[
        c.CatalogRegister(
            Node(node, f"10.0.0.{number}"),
            ServiceInstance(node, f"web-{number}", "web", port=80, tags=("v1",)),
            (
                Check(node, "serfHealth", status=PASSING),
                Check(node, "c1", status=PASSING, service_id=f"web-{number}"),
            ),
        )
        for number, node in enumerate(NODES, 1)
    ],
    c.SessionCreate(Session("s1", "n1")),
    c.KVLock("a/b", b"1", "s1"),
    c.KVLock("b", b"1", "s1"),
    c.UpsertIntention(Intention("web-1", "db", id="i0", action="allow")),
    c.AddCARoot(CARoot("r1", "root", "pem"), b"sealed-1"),
]
"""Commands that fill a few tables, so that random ones meet something."""


_PEER_IDS = {"us": "00000000-0000-4000-8000-000000000001", "eu": "00000000-0000-4000-8000-000000000002"}
_peer, _service_or_all = st.sampled_from(tuple(_PEER_IDS)), st.sampled_from(("web", "*"))
_source = st.fixed_dictionaries(
    {"Name": _service_or_all, "Peer": _peer | st.just(""), "Action": st.sampled_from(("allow", "deny"))}
)
_export = st.fixed_dictionaries(
    {"Name": _service_or_all, "Consumers": st.lists(st.fixed_dictionaries({"Peer": _peer}), min_size=1, max_size=2)}
)


def _peering(name: str) -> c.SetPeering:
    return c.SetPeering(
        Peering(name, _PEER_IDS[name], ACTIVE, remote=PeerDescription("dc1", f"{name}.consul", "PEM"))
    )


def _trust(name: str, exports: list[str]) -> c.SetLinkedTrust:
    trust = LinkedTrust(f"peer:{name}", f"{name}.consul", "dc1", ("PEM",), (), _PEER_IDS[name], "", tuple(exports))
    return c.SetLinkedTrust(trust)


def _new_root(root_id: str) -> c.AddCARoot:
    return c.AddCARoot(CARoot(root_id, "root", "pem"), b"sealed")


def _revocations(name: str, added: str, removed: str) -> c.ChangeLinkedRevocations:
    return c.ChangeLinkedRevocations(f"peer:{name}", (Revocation("service", added),), (("service", "", removed),))


peering_commands: st.SearchStrategy[c.Command] = st.one_of(
    st.builds(_peering, _peer),
    st.builds(c.DeletePeering, _peer, st.integers(0, 1)),
    st.builds(_trust, _peer, st.lists(st.sampled_from(SERVICES), max_size=2)),
    st.builds(c.ReplaceLeakedRoots, st.builds(_new_root, _root_id), st.booleans()),
    st.builds(c.AdvanceRootLeak, st.integers(20, 40)),
    st.builds(_revocations, _peer, st.sampled_from(SERVICES), st.sampled_from(SERVICES)),
    st.builds(
        c.UpsertIntention,
        st.builds(
            Intention,
            _service_or_all,
            st.sampled_from(("web", "*", "web:web-1")),
            id=st.sampled_from(("i1", "i2", "i3")),
            action=st.sampled_from(("allow", "deny")),
            source_peer=_peer,
        ),
        st.booleans(),
        st.booleans(),
    ),
    st.builds(c.DeleteIntention, st.sampled_from(("i1", "i2", "i3"))),
    st.builds(
        c.SetConfigEntry,
        st.just("service-intentions"),
        _service_or_all,
        st.fixed_dictionaries({"Sources": st.lists(_source, max_size=3)}),
    ),
    st.builds(
        c.SetConfigEntry,
        st.just("exported-services"),
        st.just("default"),
        st.fixed_dictionaries({"Services": st.lists(_export, max_size=2)}),
    ),
    st.sampled_from(
        (c.DeleteConfigEntry("exported-services", "default"), c.DeleteConfigEntry("service-intentions", "web"))
    ),
)
"""Peerings, exports and intentions for peers. They need `PEERING_SETUP`, which raises the feature level."""

PEERING_SETUP: list[c.Command] = [c.KVSet(KEY, str(LEVEL).encode()), *SETUP, _peering("us")]


QUERIES: list[tuple[str, dict[str, Any]]] = [
    ("catalog.nodes", {}),
    ("catalog.nodes", {"node_meta": {"rack": "r1"}}),
    ("catalog.service_names", {}),
    ("catalog.services", {}),
    ("catalog.services", {"node_meta": {"rack": "r1"}}),
    *[(f"{family}.{kind}", {"service": name}) for name in (*SERVICES, "web-sidecar-proxy")
      for family, kind in (("catalog", "service"), ("catalog", "connect"), ("health", "service"),
                           ("health", "connect"), ("health", "checks"))],
    ("health.service", {"service": "web", "passing": True}),
    ("health.service", {"service": "web", "tags": ["V1"]}),
    *[(query, {"node": name}) for name in NODES
      for query in ("catalog.node", "catalog.node_rows", "health.node", "session.node")],
    *[("catalog.services_by_port", {"port": port}) for port in (80, 90)],
    *[("health.state", {"state": state}) for state in ("any", *STATUSES)],
    ("intentions.list", {}),
    *[("intentions.get", {"id": f"i{number}"}) for number in range(4)],
    *[("intentions.match", {"by": by, "name": name, "instance": instance}) for by in ("source", "destination")
      for name, instance in (("web", ""), ("web", "web-1"), ("db", "*"), ("*", ""))],
    ("intentions.exact", {"source": "web-1", "destination": "db"}),
    ("connect.roots", {}), ("connect.ca_config", {}), ("connect.revocations", {}),
    ("internal.ca_signing_material", {}),
    *[("kv.get", {"key": key}) for key in (*KEYS, "zz")],
    *[("kv.list", {"prefix": prefix}) for prefix in PREFIXES],
    *[("kv.keys", {"prefix": prefix, "separator": separator}) for prefix in PREFIXES for separator in ("", "/")],
    ("kv.locked", {}), ("session.list", {}), *[("session.info", {"id": id}) for id in SESSIONS],
    ("canary.list", {}), ("canary.get", {"service": "web"}),
    ("prepared_query.list", {}),
    *[("prepared_query.resolve", {"name": name}) for name in ("q1", "web", "web-db", "x")],
    *[("config.get", {"kind": kind, "name": "web"}) for kind in KINDS],
    *[("config.list", {"kind": kind}) for kind in (*KINDS, "")],
    *[("discovery.chain", {"service": service}) for service in SERVICES],
]  # fmt: skip
