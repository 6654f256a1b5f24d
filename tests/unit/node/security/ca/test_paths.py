"""Which chains of an external CA are accepted, and which names their constraints leave to a leaf."""

import datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.x509.oid import ExtendedKeyUsageOID

from node.errors import Refused
from node.host.x509 import key_id_of, key_pem
from node.security.ca import issuers
from node.security.ca.bundles import to_pem
from node.security.ca.name_constraints import fit_leaf
from node.security.ca.policy import (
    API_NAMES_MAX,
    CSR_BYTES_MAX,
    LeafPlan,
    LeafRejected,
    LeafRequest,
    authorize,
    authorize_api,
    parse_csr,
)
from node.security.ca.signing import Signed, Signer, create_root, new_key
from node.security.ca.trials import Trials
from raftstate.clock import utc_now
from raftstate.model.values.identity import SpiffeId
from tests.support.trust.certs import TRUST_DOMAIN

DAY = datetime.timedelta(days=1)
KEYS = {name: new_key() for name in ("mesh", "issuing", "root")}
SIGNER = Signer.load(create_root(TRUST_DOMAIN, KEYS["mesh"], utc_now()), key_pem(KEYS["mesh"]))


def issue(
    owner: str, issuer: str, *extensions: x509.ExtensionType, days: int = 30, subject: x509.Name | None = None
) -> x509.Certificate:
    own_name, issuer_name = (x509.Name.from_rfc4514_string(f"CN={name}") for name in (owner, issuer))
    now = utc_now()
    builder = x509.CertificateBuilder().subject_name(subject or own_name).issuer_name(issuer_name)
    builder = builder.public_key(KEYS[owner].public_key()).serial_number(x509.random_serial_number())
    builder = builder.not_valid_before(now - 2 * DAY).not_valid_after(now + days * DAY)
    for extension in (x509.BasicConstraints(ca=True, path_length=None), *extensions):
        builder = builder.add_extension(extension, critical=False)
    return builder.sign(KEYS[issuer], SHA256())


MESH = issue("mesh", "issuing", subject=SIGNER.certificate.subject)
ISSUING = issue("issuing", "root")
ROOT = issue("root", "root", days=90)


def signed(*bundle: x509.Certificate) -> Signed:
    return issuers.signed_root(SIGNER, list(bundle), Trials(TRUST_DOMAIN, "dc1"))


def test_the_longest_lasting_path_is_taken_and_may_end_at_an_intermediate() -> None:
    assert signed(ISSUING, MESH).chain == to_pem([MESH, ISSUING])
    result = signed(issue("root", "root", days=60), ROOT, ISSUING, SIGNER.certificate, MESH)
    assert result.chain == to_pem([MESH, ISSUING, ROOT])
    assert result.signer is SIGNER


def test_the_root_takes_the_subject_and_the_key_id_that_its_issuer_chose() -> None:
    assert signed(issue("mesh", "root"), ROOT).signer.certificate.subject.rfc4514_string() == "CN=mesh"
    other_id = issue("mesh", "root", x509.SubjectKeyIdentifier(b"id"), subject=MESH.subject)
    assert key_id_of(signed(other_id, ROOT).signer.certificate) == key_id_of(other_id)


def test_each_fault_of_a_chain_is_named() -> None:
    servers_only = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])
    for error, bundle in {
        "no certificate for": (SIGNER.certificate, ISSUING, ROOT),
        "its issuer, 'CN=issuing'": (MESH,),
        "local issuer": (MESH, ROOT),
        "expired": (MESH, ISSUING, issue("root", "root", days=-1)),
        "purpose": (MESH, issue("issuing", "root", servers_only), ROOT),
    }.items():
        with pytest.raises(Refused, match=error):
            signed(*bundle)


def test_renewal_and_warning_times_follow_the_lifetimes() -> None:
    short = issue("root", "root", days=10)
    assert issuers.half_life([short, ROOT]) == short.not_valid_after_utc - 6 * DAY
    assert issuers.warning_time(short) == short.not_valid_after_utc - 4 * DAY
    assert issuers.warning_time(ROOT) == ROOT.not_valid_after_utc - 30 * DAY


def test_a_leaf_avoids_the_names_that_its_chain_forbids() -> None:
    chain = to_pem([issue("root", "root", x509.NameConstraints([x509.DNSName("corp.example")], None))])
    for service, instance, prefix in (
        ("api.v2", "", "service "),
        ("api.v2", "one", ""),
        ("api", "", ""),
        ("a.corp.example", "", ""),
    ):
        plan = LeafPlan(
            KEYS["mesh"].public_key(), SpiffeId(TRUST_DOMAIN, service), instance, (), ("a.corp.example", "b.example")
        )
        fitted = fit_leaf(plan, chain)
        assert (fitted.common_name, fitted.optional_hosts) == (prefix + service, ("a.corp.example",))


def test_a_request_is_accepted_up_to_each_limit() -> None:
    text = issuers.create_csr(SIGNER)
    csr = parse_csr(text.ljust(CSR_BYTES_MAX))
    with pytest.raises(LeafRejected, match="larger"):
        parse_csr(text.ljust(CSR_BYTES_MAX + 1))
    names = ("::1", *(f"host{number}" for number in range(1, API_NAMES_MAX)))
    assert authorize_api(csr, names, "dc1").hosts == names
    for bad in ((*names, "more"), ("two words",)):
        with pytest.raises(LeafRejected):
            authorize_api(csr, bad, "dc1")
    for instance, error in (
        ("x" * 255, "is not registered"),
        ("x" * 256, "not valid"),
        ("*", "not valid"),
        ("\n", "not valid"),
    ):
        with pytest.raises(LeafRejected, match=error):
            authorize(
                csr,
                LeafRequest("web", instance, "node"),
                trust_domain=TRUST_DOMAIN,
                datacenter="dc1",
                registered_service=None,
                revocations=(),
            )
