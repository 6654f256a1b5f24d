"""Where Lictor follows current Consul, and so differs from Consul 1.7. Each reason names a function in Consul."""

from __future__ import annotations

from tests.support.consul.differential import conditions as when
from tests.support.consul.differential.difference import Deliberate

ONLY_IN_OLD_CONSUL = (
    Deliberate(
        "A transaction that writes a key's current value returns its stored `ModifyIndex`.",
        "`kvsSetTxn` returned an index that it did not store.",
        r"^txn[^:]*: \.body\.Results\.KV\.ModifyIndex differs",
    ),
    Deliberate(
        "A transaction fails if a service or check lacks its node or service.",
        "`txnService` returns the error, which 1.7 dropped.",
        r"^txn[^:]*: 200 -> refused.*Missing (node|service) registration",
    ),
    Deliberate(
        "A node keeps its services if it is registered in another spelling.",
        "`ensureNodeTxn` took that for a rename.",
        r"^(catalog register|txn[^:]*): (\.state\.\S+ (extra|differs)|refused -> 200|200 -> refused.*is stale)",
        when.respells_node_with_id,
    ),
    Deliberate(
        "A registration that changes only the spelling of its node needs no `node:write`.",
        "`RegisterRequest.ChangesNode` compared exact names.",
        r"^catalog register: denied -> 200",
        when.repeats_node_in_other_case,
    ),
    Deliberate(
        "`catalog/services` omits the instances on hidden nodes.",
        "`Catalog.ListServices` filtered only by service.",
        r"^catalog/services: \.body\S* (missing|differs.*\| \{\}$)",
        when.is_limited,
    ),
    Deliberate(
        "`node:write` can deregister a service or check, even an absent one.",
        "`vetDeregisterWithACL` tests that permission first.",
        r"^catalog deregister (Service|Check)ID: (refused|denied) -> 200",
    ),
    Deliberate(
        "Deregistering an unknown service or check from an agent fails.",
        "`vetServiceUpdateWithAuthorizer` and `vetCheckUpdateWithAuthorizer` return 404.",
        r"^agent/\w+/deregister: 200 -> (refused|denied).*[Uu]nknown",
    ),
)
