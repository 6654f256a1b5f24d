"""Where Lictor follows current Consul, and so differs from Consul 1.7. Each reason names a function in Consul."""

from tests.support.consul.differential.reference import Deliberate
from tests.support.consul.differential.rules import acls, catalog, keys

ONLY_IN_OLD_CONSUL = (
    Deliberate(
        "A transaction that writes a key's current value returns its stored `ModifyIndex`.",
        "`kvsSetTxn` returned an index that it did not store.",
        "PUT txn",
        keys.unchanged_key(needs_lock=False),
    ),
    Deliberate(
        "A transaction fails if a service lacks its node.",
        "`txnService` returns the error, which 1.7 dropped.",
        "PUT txn",
        catalog.dropped_errors(("Service", "set"), ("Service", "cas")),
    ),
    Deliberate(
        "`catalog/services` omits the instances on hidden nodes.",
        "`Catalog.ListServices` filtered only by service.",
        "GET catalog/services",
        acls.services_on_visible_nodes,
    ),
    Deliberate(
        "`node:write` can deregister a service or check, even an absent one.",
        "`vetDeregisterWithACL` tests that permission first.",
        "PUT catalog/deregister",
        acls.allowed_if(acls.may_write_node),
    ),
)
