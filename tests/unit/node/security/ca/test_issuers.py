"""Which path is taken from an external CA's bundle, and which names its constraints permit."""

import base64
from pathlib import Path

import pytest

from node.errors import Refused
from node.host.x509 import key_pem
from node.security.ca import issuers
from node.security.ca.bundles import parse_bundle
from node.security.ca.name_constraints import forbidden_hosts
from node.security.ca.signing import Signer, create_root, new_key
from node.security.ca.trials import Trials
from raftstate.clock import utc_now
from tests.support.trust.corporate_cas import Habit, OpensslCa

pytestmark = pytest.mark.external
DOMAIN = "mesh.consul"
KEY = new_key()
SIGNER = Signer.load(create_root(DOMAIN, KEY, utc_now()), key_pem(KEY))


@pytest.fixture(scope="module")
def ca(tmp_path_factory: pytest.TempPathFactory) -> OpensslCa:
    ca = OpensslCa(tmp_path_factory.mktemp("issuers") / "ca", Habit())
    ca.respond(issuers.create_csr(SIGNER))
    ca.with_expired_copies()
    ca.with_cross_signed_root()
    ca.sign("older", "older", "expiring-older.pem", "-days", "2")
    ca.sign("mesh", "issuing", "expired-mesh.pem", "-days", "-1")
    ca.sign("root", "root", "narrow-root.pem", more="nameConstraints=permitted;URI:.corp.example")
    return ca


def joined(ca: OpensslCa, names: str) -> str:
    return "".join(ca.root.with_stem(name).read_text() for name in names.split())


def path_in(bundle: str) -> str:
    return issuers.signed_root(SIGNER, parse_bundle(bundle.encode()), Trials(DOMAIN, "dc1")).chain


@pytest.mark.parametrize(
    ("bundle", "path"),
    [
        ("issuing mesh", "mesh issuing"),
        ("older root issuing mesh", "mesh issuing root"),
        ("expired-mesh expired-issuing expired-root mesh issuing root", "mesh issuing root"),
        ("mesh issuing root cross older", "mesh issuing cross older"),
        ("mesh issuing cross expiring-older root", "mesh issuing root"),
    ],
)
def test_the_best_path_is_found_in_any_order(ca: OpensslCa, bundle: str, path: str) -> None:
    for names in (bundle, " ".join(reversed(bundle.split()))):
        assert path_in(joined(ca, names)) == joined(ca, path)


@pytest.mark.parametrize(
    ("bundle", "reason"),
    [
        ("mesh root", "unable to get local issuer"),
        ("mesh issuing expired-root", "expired"),
        ("mesh issuing narrow-root", "permitted subtree violation"),
    ],
)
def test_a_path_does_not_stop_short_of_a_root_that_rejects_it(ca: OpensslCa, bundle: str, reason: str) -> None:
    with pytest.raises(Refused, match=reason):
        path_in(joined(ca, bundle))


def test_bare_base64_is_read_and_damage_is_reported(ca: OpensslCa) -> None:
    der = ca.root.with_name(ca.pkcs7()[0]).read_bytes()
    assert len(parse_bundle(base64.encodebytes(der))) == 3
    for data in (b"", b"\xff\x00", der[:-9], key_pem(KEY), "é".encode()):
        with pytest.raises(Refused, match="PEM, DER or PKCS #7"):
            parse_bundle(data)


def test_name_constraints(tmp_path: Path) -> None:
    rules = "permitted;DNS:corp.example,excluded;DNS:hr.corp.example,permitted;IP:10.0.0.0/255.0.0.0"
    ca = OpensslCa(tmp_path / "ca", Habit(extensions=f"nameConstraints={rules}"))
    ca.respond(issuers.create_csr(SIGNER))
    forbidden = ["notcorp.example", "a.hr.corp.example", "*.ingress.consul", "127.0.0.1"]
    permitted = ["corp.example", "*.shop.corp.example", "10.1.2.3"]
    assert forbidden_hosts(joined(ca, "mesh issuing root"), forbidden + permitted) == forbidden
