"""What a cluster accepts as the trust of a linked cluster, and how long it keeps it."""

import msgspec
from cryptography import x509
from msgspec.structs import replace

from node.backend.state_reads.views import apply_changes, rows_of
from node.host.x509 import key_id_of
from node.security.ca.signing import create_root, new_key
from node.server.mesh_ca.linked_trust import roots_problem
from raftstate.clock import utc_now
from raftstate.model.levels import level_required_by_value
from raftstate.model.rows.certificates import Revocation
from raftstate.model.rows.link import Link
from raftstate.model.rows.linked_trust import LinkedTrust, with_revocations
from raftstate.model.rows.peering import ACTIVE, PeerDescription, Peering
from raftstate.state import commands as c
from raftstate.state.changed_revocations import changed_revocations
from raftstate.state.linked_trust import LinkedTrusts
from raftstate.state.revocation_buckets import RevocationBuckets
from tests.support.state.log import Log
from tests.support.trust.certs import TestCA

PEERING_ID = "11111111-2222-3333-4444-555555555555"


def test_roots_must_be_plain_and_must_not_shadow_another_clusters() -> None:
    ours, theirs = TestCA("Our CA"), TestCA("Their CA")
    assert roots_problem((theirs.root_pem,), [ours.root_pem]) == ""
    assert roots_problem((TestCA("Our CA").root_pem,), [ours.root_pem]) == "", "its key identifier differs"
    key_id = key_id_of(x509.load_pem_x509_certificate(ours.root_pem.encode()))
    name = x509.Name.from_rfc4514_string("CN=our  ca")
    twin = create_root("twin.consul", new_key(), utc_now(), name=name, key_id=key_id)
    assert "name of another cluster's root" in roots_problem((twin.root_cert,), [ours.root_pem])
    for pem in ("text", theirs.root_pem * 2, theirs.cross_sign(ours), theirs.root_pem + "text"):
        assert "not a single self-signed certificate" in roots_problem((pem,), [])
    assert "0 roots" in roots_problem((), [])


def test_trust_belongs_to_one_link_and_a_peer_needs_its_own_trust_domain() -> None:
    log, row = Log(), LinkedTrust("dc2", "shared.consul", "dc2", ("PEM",), link_id="first")
    assert "not linked" in log.refused(c.SetLinkedTrust(row))[1]
    log.do(c.SetLink(Link("dc2", "first")))
    log.do(c.SetLinkedTrust(row))
    assert len(log.ask("connect.linked_trust").value) == 1

    log.do(c.SetPeering(Peering("eu", PEERING_ID, ACTIVE, remote=PeerDescription("dc1", "shared.consul", "PEM"))))
    of_peer = replace(row, cluster="peer:eu", datacenter="dc1", link_id=PEERING_ID)
    assert "same trust domain as datacenter dc2" in log.refused(c.SetLinkedTrust(of_peer))[1]
    assert "not with the trust domain" in log.refused(c.SetLinkedTrust(replace(of_peer, trust_domain="other")))[1]

    log.do(c.SetLink(Link("dc2", "rebuilt")))
    assert log.ask("connect.linked_trust").value == []


def test_a_row_has_the_digest_of_the_last_release_until_its_cluster_counts_as_working() -> None:
    row, table = LinkedTrust("dc2", "two.consul", "dc2", ("PEM",), (Revocation("service", "web"),)), LinkedTrusts([])
    released = msgspec.to_builtins(row)
    for name in ("IsWorking", "RevocationState", "AcknowledgedBundle", "AcknowledgedRevocations"):
        del released[name]
    assert table.digest_input("dc2", row) == released
    assert level_required_by_value(c.SetLinkedTrust(replace(row, is_working=True))).level == 10


def linked_log() -> Log:
    log = Log()
    log.do(c.SetLink(Link("dc2", "first")))
    log.do(c.SetLinkedTrust(LinkedTrust("dc2", "two.consul", "dc2", ("PEM",), link_id="first")))
    return log


def test_a_restore_keeps_the_revocations_of_linked_clusters_and_a_removed_link_loses_them() -> None:
    log, web = linked_log(), Revocation("service", "web")
    backup = log.backup()
    log.do(c.ChangeLinkedRevocations("dc2", (web,)))
    log.restore(backup)
    assert [row.revocations for row in log.ask("connect.linked_trust").value] == [(web,)]
    assert with_revocations(log.ask("connect.linked_rows").value) == tuple(log.ask("connect.linked_trust").value)
    log.do(c.DeleteLinkedTrust("dc2"))
    assert log.ask("connect.linked_rows").value == []
    assert "not linked" in log.refused(c.ChangeLinkedRevocations("dc3", (web,)))[1]


def test_a_view_of_revocations_is_updated_without_running_its_query() -> None:
    log = linked_log()
    store = log.machine.store
    web, api = Revocation("service", "web"), Revocation("instance", "api-1", "api")
    changes = {
        "connect.revocations": (c.Revoke("service", "web"), c.Revoke("serial", "0a"), c.Unrevoke("service", "web")),
        "connect.linked_rows": (
            c.ChangeLinkedRevocations("dc2", (web, api)),
            c.ChangeLinkedRevocations("dc2", removed=(web.key,)),
        ),
    }
    for query, commands in changes.items():
        for command in commands:
            mark, rows = store.recent.mark(store.index), rows_of(query, log.ask(query).value)
            log.do(command)
            changed, result = changed_revocations(store, query, mark), log.ask(query)
            assert changed is not None
            apply_changes(rows, changed.rows)
            assert (changed.index, changed.watch, rows) == (result.index, result.watch, rows_of(query, result.value))
    mark = store.recent.mark(store.index)
    log.do(c.SetLink(Link("dc2", "rebuilt")))
    assert changed_revocations(store, "connect.linked_rows", mark) is None


def test_the_digests_that_linked_clusters_compare_never_change() -> None:
    buckets = RevocationBuckets()
    buckets.add(Revocation("serial", "0a:0b", "web-1", node="host-7"))
    assert {bucket: digest for bucket, digest in enumerate(buckets.digests) if digest} == {206: 18019320142639886433}
