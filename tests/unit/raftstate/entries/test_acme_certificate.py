"""Validation of ``acme-certificate`` entries, and how their status is reported."""

from typing import Any

import pytest

from raftstate.entries import BadEntry, check_new_entry
from raftstate.entries.certificate_status import certificate_statuses, remedy_for, status_field
from raftstate.entries.kinds.acme_certificate import HTTP_01, TLS_ALPN_01, AcmeEntry, challenge_for
from raftstate.entries.kinds.api_gateway import Listener, ListenerTls
from raftstate.model.proxy.sidecar import ClientValidation
from raftstate.model.rows.acme import AcmeAccount, AcmeCertificate
from raftstate.model.wire import to_json
from raftstate.state.commands import SetAcmeAccount, SetAcmeCertificate
from tests.support.state.log import Log

ENTRY = {"Hosts": ["shop.example"], "TermsAgreed": True}
NAMED = {"Listeners": [{"Name": "web", "Port": 443, "TLS": {"Certificates": [
    {"Kind": "acme-certificate", "Name": "shop"}
]}}]}  # fmt: skip


def test_keys_are_accepted_in_any_spelling() -> None:
    given = {"hosts": "shop.example", "terms_agreed": "true", "external_account": {"key_id": "a", "hmackey": "b"}}
    assert check_new_entry("acme-certificate", "shop", given) == {
        **ENTRY,
        "ExternalAccount": {"KeyID": "a", "HMACKey": "b"},
    }


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ({"Hosts": []}, "Hosts: must not be empty"),
        ({"Hosts": ["*.shop.example"]}, "list each host"),
        ({"Hosts": ["192.0.2.1"]}, "not a fully qualified hostname"),
        ({"Hosts": ["shop.example."]}, "remove the trailing dot"),
        ({"Hosts": ["shop"]}, "not a fully qualified hostname"),
        ({"Hosts": ["https://shop.example/"]}, "not a fully qualified hostname"),
        ({"Hosts": [f"h{n}.example" for n in range(101)]}, "the maximum is 100"),
        ({"TermsAgreed": False}, "termsOfService in https://acme-v02.api.letsencrypt.org/directory"),
        ({"Directory": "http://ca.example/dir"}, "not an https:// URL"),
        ({"DirectoryCACert": "/etc/ca.pem"}, "not in PEM format"),
        ({"KeyType": "dsa"}, "is not one of ec256, ec384, rsa2048, rsa4096"),
        ({"Challenge": "dns-02"}, "is not one of http-01, tls-alpn-01"),
        ({"Email": "me"}, "not a valid email address"),
        ({"ExternalAccount": {"HMACKey": "a"}}, "ExternalAccount.KeyID: must not be empty"),
        ({"ExternalAccount": {"KeyID": "a", "HMACKey": "$"}}, "ExternalAccount.HMACKey: is not valid base64url"),
    ],
)
def test_an_invalid_order_is_rejected_by_field(change: dict[str, Any], said: str) -> None:
    with pytest.raises(BadEntry, match=said):
        check_new_entry("acme-certificate", "shop", {**ENTRY, **change})


HELD = AcmeCertificate("shop", "PEM", expires_at="2026-03-01T00:00:00Z", renew_at="2026-02-01T00:00:00Z")
NOW = 1_767_225_600.0  # the beginning of 2026


@pytest.mark.parametrize(
    ("row", "named", "status", "said"),
    [
        (None, False, ("False", "Pending"), "ordered once a listener refers to it"),
        (None, True, ("False", "Pending"), "it is being ordered"),
        (
            HELD,
            True,
            ("True", "Issued"),
            "expires on 2026-03-01 00:00 UTC and will be renewed around 2026-02-01 00:00 UTC",
        ),
        (
            AcmeCertificate("shop", "PEM", expires_at=HELD.expires_at, renew_at="2025-12-31T00:00:00Z"),
            True,
            ("True", "Issued"),
            "expires on 2026-03-01 00:00 UTC and is being renewed",
        ),
        (
            AcmeCertificate("shop", problem="no DNS", retry_at="2026-01-01T01:00:00Z"),
            True,
            ("False", "OrderFailed"),
            "no DNS; the next attempt is at 2026-01-01 01:00 UTC",
        ),
    ],
)
def test_the_status_describes_the_certificates_state(
    row: AcmeCertificate | None, named: bool, status: tuple[str, str], said: str
) -> None:
    entries = {("acme-certificate", "shop"): ENTRY, ("api-gateway", "edge"): NAMED if named else {}}
    (found,) = certificate_statuses(entries, [row] if row is not None else [], NOW)
    (condition,) = status_field(found)["Conditions"]
    assert (condition["Status"], condition["Reason"]) == status
    assert condition["Message"].endswith(said)


def test_a_failed_renewal_reports_when_the_old_certificate_expires() -> None:
    failed = AcmeCertificate(
        "shop", "PEM", expires_at=HELD.expires_at, problem="no DNS", retry_at="2026-01-01T01:00:00Z"
    )
    (found,) = certificate_statuses(
        {("acme-certificate", "shop"): ENTRY, ("api-gateway", "edge"): NAMED}, [failed], NOW
    )
    assert found.is_served
    assert found.text.endswith("; the current certificate expires on 2026-03-01 00:00 UTC")
    (found,) = certificate_statuses(
        {("acme-certificate", "shop"): ENTRY, ("api-gateway", "edge"): NAMED}, [failed], NOW * 2
    )
    assert not found.is_served


def test_no_query_shows_a_key() -> None:
    log = Log()
    log.do(SetAcmeCertificate(AcmeCertificate("shop", "PEM", b"sealed-secret")))
    log.do(SetAcmeAccount(AcmeAccount("directory", b"sealed-secret")))
    answers = [log.ask("public_certificates.get", name="shop"), log.ask("public_certificates.list")]
    assert "PEM" in to_json(answers[0].value).decode()
    assert all("c2VhbGVkLXNlY3JldA" not in to_json(one.value).decode() for one in answers)


def plain(port: int) -> Listener:
    return Listener("plain", port)


def secure(port: int, asked: ClientValidation | None = None) -> Listener:
    return Listener("web", port, tls=ListenerTls(client_validation=asked))


@pytest.mark.parametrize(
    ("listeners", "challenge"),
    [
        ([plain(80), secure(443)], HTTP_01),
        ([plain(8080), secure(443)], TLS_ALPN_01),
        ([plain(8080), secure(8443)], HTTP_01),
        ([secure(8443)], TLS_ALPN_01),
        ([Listener("db", 80, protocol="tcp"), secure(443)], TLS_ALPN_01),
        ([secure(443, ClientValidation("PEM"))], HTTP_01),
        ([secure(443, ClientValidation("PEM", allow_missing=True))], TLS_ALPN_01),
    ],
)
def test_the_listeners_determine_the_challenge_type(listeners: list[Listener], challenge: str) -> None:
    assert challenge_for(AcmeEntry(), listeners) == challenge
    assert challenge_for(AcmeEntry(challenge=TLS_ALPN_01), listeners) == TLS_ALPN_01


def test_the_remedy_names_the_directory_if_that_has_failed() -> None:
    dns = {"RFC2136": {"Server": "ns.example:53", "KeyName": "acme", "Secret": "c2VjcmV0"}}
    entry = {"Name": "a&b", "Hosts": ["*.example.com"], "Directory": "https://ca.example/dir", "DNS": dns}
    unreachable = remedy_for("a&b", entry, "cannot reach https://ca.example/dir: Connection refused")
    assert "Directory URL" in unreachable
    assert "lictor acme renew 'a&b';" in unreachable
    assert "TSIG key" in remedy_for("a&b", entry, "cannot update _acme-challenge.example.com at ns.example:53")
