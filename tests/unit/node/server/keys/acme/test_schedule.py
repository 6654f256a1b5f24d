"""When certificates are ordered, renewed and retried."""

import pytest
from msgspec.structs import replace

from node.errors import NodeError
from node.server.keys.acme.schedule import (
    BACKOFF_MAX_S,
    OrderError,
    RenewalInfo,
    backoff_s,
    due_s,
    order_parameters,
    parse_timestamp,
    poll_interval_s,
    renewal_and_expiry,
    suggested_renewal,
)
from raftstate.entries.kinds.acme_certificate import AcmeEntry
from raftstate.model.rows.acme import AcmeCertificate
from raftstate.model.values.times import format_time
from tests.support.gateways.ingress import certificate_for

ENTRY = AcmeEntry(hosts=("shop.example",))
HELD = AcmeCertificate(
    "shop", "PEM", order_parameters=order_parameters(ENTRY), renew_at=format_time(5000), tried_index=7
)
DAY_S = 86_400
REFUSED = OrderError("shop.example: no answer", rejected=True)


@pytest.mark.parametrize(
    ("entry", "index", "row", "due"),
    [
        (ENTRY, 7, AcmeCertificate("shop"), 0),
        (ENTRY, 7, HELD, 5000),
        (replace(ENTRY, email="other@shop.example"), 8, HELD, 5000),
        (replace(ENTRY, hosts=("SHOP.example",)), 8, HELD, 5000),
        (replace(ENTRY, hosts=("shop.example", "b.example")), 8, HELD, 0),
        (replace(ENTRY, key_type="rsa2048"), 8, HELD, 0),
        (ENTRY, 7, replace(HELD, retry_at=format_time(9000)), 9000),
        (ENTRY, 8, replace(HELD, retry_at=format_time(9000)), 5000),
        (ENTRY, 8, AcmeCertificate("shop", retry_at=format_time(9000), tried_index=7), 0),
    ],
)
def test_when_a_certificate_is_due(entry: AcmeEntry, index: int, row: AcmeCertificate, due: float) -> None:
    assert due_s(entry, index, row) == due


def test_a_certificate_is_renewed_at_or_just_before_two_thirds_of_its_lifetime() -> None:
    chain = certificate_for("shop.example", days=89, age=1).certificate
    (latest, ends), (earliest, _) = renewal_and_expiry(chain, 0), renewal_and_expiry(chain, 1)
    assert ends - latest == pytest.approx(30 * DAY_S, abs=5)
    assert ends - earliest == pytest.approx(34.5 * DAY_S, abs=5)
    assert parse_timestamp(format_time(1_700_000_000)) == 1_700_000_000


def test_backoff_grows_and_stays_within_ca_rate_limits() -> None:
    begun = [0.0]
    for failures in range(1, 8):
        begun.append(begun[-1] + backoff_s(REFUSED, failures, 0))
    assert all(sum(at <= one < at + 3600 for one in begun) <= 5 for at in begun), "failures of a host in an hour"
    assert backoff_s(REFUSED, 50, 0) == backoff_s(NodeError("no directory"), 50, 0) == BACKOFF_MAX_S
    assert backoff_s(OrderError("too many", rejected=True, retry_after_s=7 * DAY_S), 1, 0) == 7 * DAY_S


def test_a_renewal_follows_the_cas_suggestion_within_three_quarters_of_the_lifetime() -> None:
    chain = certificate_for("shop.example").certificate
    own_s, expires_s = renewal_and_expiry(chain, 0.0)
    lifetime_s = 3 * (expires_s - own_s)
    row = replace(HELD, certificate=chain, renew_at=format_time(own_s))

    def renewal_s(suggested_s: float, now: float = 0.0) -> float:
        return parse_timestamp(suggested_renewal(row, RenewalInfo(suggested_s, 0.0), now))

    for suggested_s in (own_s - lifetime_s / 2, own_s + lifetime_s / 50):
        assert renewal_s(suggested_s) == pytest.approx(suggested_s, abs=1)
    assert renewal_s(expires_s) == pytest.approx(expires_s - lifetime_s / 4, abs=1)
    assert renewal_s(expires_s, now=own_s + 1) == pytest.approx(own_s, abs=1)


@pytest.mark.parametrize(("retry_after_s", "interval_s"), [(0, 21_600), (1, 60), (3600, 3600), (9 * DAY_S, DAY_S)])
def test_the_ca_decides_when_it_is_asked_again(retry_after_s: float, interval_s: float) -> None:
    assert poll_interval_s(RenewalInfo(0.0, retry_after_s)) == interval_s
