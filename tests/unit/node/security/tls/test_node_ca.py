"""Which nodes can connect to each other during a rotation of the node CA."""

import datetime
import random
import ssl
from contextlib import suppress
from pathlib import Path

import pytest

from node.errors import PkiError
from node.processes.startup.https_renewal import is_due
from node.security.ca.schedule import rotation_time
from node.security.tls.certificates import create_csr, create_node_ca, install
from node.security.tls.contexts import ALPN_RPC, TlsFiles, client_context, server_context
from node.security.tls.expiry import adopted_trust_version, parse, require_better, summary_of
from node.security.tls.node_ca import HTTPS_HANDOVER, NodeCa
from raftstate.clock import utc_now

YEAR = datetime.timedelta(days=365)


@pytest.fixture
def first(tmp_path: Path) -> NodeCa:
    return NodeCa.from_files(create_node_ca(tmp_path / "ca"))


def node_of(ca: NodeCa, directory: Path) -> TlsFiles:
    files = TlsFiles(directory)
    key, csr = create_csr("node")
    install(files, "node", key, ca.issue(csr, "node", "server", "dc1", utc_now()), ca.bundle)
    return files


def connects(caller: TlsFiles, callee: TlsFiles) -> bool:
    requests, responses = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = client_context(caller, "node", ALPN_RPC).wrap_bio(responses, requests)
    server = server_context(callee, "node").wrap_bio(requests, responses, server_side=True)
    try:
        for side in (client, server, client):
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
        server.do_handshake()
    except ssl.SSLCertVerificationError:
        return False
    return True


def test_a_node_that_missed_a_routine_rotation_connects_until_the_old_ca_is_dropped(
    first: NodeCa, tmp_path: Path
) -> None:
    absent = node_of(first, tmp_path / "absent")
    signing = first.start_rotation(utc_now()).advance_rotation(utc_now())
    renewed = node_of(signing, tmp_path / "renewed")
    finished = node_of(signing.advance_rotation(utc_now()), tmp_path / "finished")
    assert connects(absent, renewed)
    assert connects(renewed, absent)
    assert connects(renewed, finished)
    assert connects(finished, renewed)
    assert not connects(absent, finished)
    assert not connects(finished, absent)


def test_a_leaked_ca_does_not_vouch_for_its_successor(first: NodeCa, tmp_path: Path) -> None:
    signing = first.after_leak(utc_now()).advance_rotation(utc_now())
    assert not connects(node_of(first, tmp_path / "absent"), node_of(signing, tmp_path / "renewed"))
    finished = signing.advance_rotation(utc_now())
    assert (finished.rotating, finished.leaked) == (False, ())


@pytest.mark.parametrize("steps_taken", [0, 1])
def test_a_leak_during_a_rotation_replaces_both_cas(first: NodeCa, steps_taken: int) -> None:
    ca = first.start_rotation(utc_now())
    if steps_taken:
        ca = ca.advance_rotation(utc_now())
    exposed = set(ca.trusted)
    ca = ca.after_leak(utc_now())
    while ca.rotating:
        assert ca.leaked
        assert not ca.cross_signed
        ca = ca.advance_rotation(utc_now())
    assert exposed.isdisjoint(ca.trusted)


def test_a_certificate_from_the_old_ca_is_outdated_although_the_new_one_has_its_name(
    first: NodeCa, tmp_path: Path
) -> None:
    signing = first.start_rotation(utc_now()).advance_rotation(utc_now())
    assert adopted_trust_version(node_of(signing, tmp_path / "renewed"), "node") == signing.version
    files = node_of(first, tmp_path / "node")
    files.ca.write_text(signing.bundle)
    assert adopted_trust_version(files, "node") == ""


def test_an_automatic_rotation_keeps_the_old_ca_until_it_expires(first: NodeCa, tmp_path: Path) -> None:
    absent = node_of(first, tmp_path / "absent")
    ca = first.renewed(rotation_time(first.signer))
    renewed = node_of(ca, tmp_path / "renewed")
    assert connects(absent, renewed)
    assert connects(renewed, absent)
    assert ca.previous_trusted_until == first.signer.not_valid_after_utc
    assert not connects(absent, node_of(ca.without_previous(), tmp_path / "later"))
    assert NodeCa(ca.trusted, ca.key).rotation_to(ca) == ca, "servers that are rebuilt from a backup trust it too"


def test_a_manual_rotation_ends_an_automatic_one(first: NodeCa, tmp_path: Path) -> None:
    absent = node_of(first, tmp_path / "absent")
    ca = first.renewed(utc_now())
    assert ca.vouches_for(first.bundle)
    assert not ca.after_leak(utc_now()).vouches_for(first.bundle)
    signing = ca.start_rotation(utc_now()).advance_rotation(utc_now())
    assert connects(absent, node_of(signing, tmp_path / "signing"))
    assert not signing.advance_rotation(utc_now()).vouches_for(first.bundle)


def test_no_clock_makes_a_renewal_end_before_the_good_certificate(first: NodeCa, tmp_path: Path) -> None:
    file = node_of(first, tmp_path).cert("node")
    good_until = summary_of(file).not_after
    _, csr = create_csr("node")
    rng = random.Random(1)
    for _ in range(30):
        now = utc_now() + rng.uniform(-1, 1) * rng.choice((0.1, 3, 50)) * YEAR
        outlasts_s = int(summary_of(file).not_after.timestamp())
        file.write_text(first.issue(csr, "node", "client", "dc1", now, outlasts_s=outlasts_s))
        assert summary_of(file).not_after > max(good_until, now)


@pytest.mark.parametrize("years", [-3, 1])
def test_a_certificate_from_another_time_replaces_only_an_expired_one(
    first: NodeCa, tmp_path: Path, years: int
) -> None:
    file = node_of(first, tmp_path).cert("node")
    issued = first.issue(create_csr("node")[1], "node", "client", "dc1", utc_now() + years * YEAR)
    with pytest.raises(PkiError, match="keeping the current one"):
        require_better(issued, file, utc_now())
    require_better(issued, file, utc_now() + 5 * YEAR)


def test_an_https_certificate_from_an_expired_ca_is_replaced_after_the_rotation(
    first: NodeCa, tmp_path: Path
) -> None:
    now = utc_now() + 12 * YEAR
    file, ca_file = tmp_path / "https.pem", tmp_path / "ca.pem"
    file.write_text(first.issue_https(create_csr("node")[1], ["node"], now))
    for ca, expected in ((first, False), (first.renewed(now), True)):
        ca_file.write_text(ca.bundle)
        assert is_due(file, ca_file, now) == expected


def test_the_old_ca_signs_https_certificates_until_its_last_week(first: NodeCa, tmp_path: Path) -> None:
    now = rotation_time(first.signer)
    end = first.signer.not_valid_after_utc
    ca = first.renewed(now)
    new, old = map(parse, ca.certificates)
    file, ca_file = tmp_path / "https.pem", tmp_path / "ca.pem"
    ca_file.write_text(ca.bundle)
    _, csr = create_csr("node")
    while now < end:
        if is_due(file, ca_file, now):
            file.write_text(ca.issue_https(csr, ["node"], now))
            assert (old if now < end - HTTPS_HANDOVER else new).has_issued(summary_of(file))
        now += max(datetime.timedelta(days=1), (end - now) / 10)
        assert now < summary_of(file).not_after


def test_the_old_key_is_deleted_with_its_ca_and_by_a_manual_rotation(first: NodeCa) -> None:
    ca = first.renewed(utc_now())
    for later in (ca.without_previous(), ca.start_rotation(utc_now()), ca.after_leak(utc_now())):
        assert not later.previous_key
