"""When certificates are ordered, renewed and retried. Pure. Times are in seconds since the epoch."""

from collections.abc import Mapping
from datetime import datetime
from email.utils import parsedate_to_datetime
from typing import NamedTuple

from cryptography import x509
from msgspec.structs import replace

from node.errors import NodeError
from raftstate.backoff import Backoff
from raftstate.entries.kinds.acme_certificate import AcmeEntry
from raftstate.model.rows.acme import AcmeCertificate
from raftstate.model.values.times import format_time
from raftstate.model.wire import to_json

RENEWAL_FRACTION = 2 / 3
RENEWAL_JITTER = 0.05
"""Fractions of a certificate's lifetime: when it is renewed, and the maximum jitter that is subtracted to spread
renewals out.
"""
REJECTED_BACKOFF_S = 300.0
UNREACHABLE_BACKOFF_S = 60.0
BACKOFF_MAX_S = 3600.0
"""Initial backoff after a rejected order and after a connection failure, and the maximum.

The backoff doubles with each failure, because Let's Encrypt allows five failures per host per hour.
"""
RENEWAL_FRACTION_MAX = 3 / 4
"""How far into a certificate's lifetime the CA may postpone its renewal."""
RENEWAL_POLL_S = 6 * 3600.0
RENEWAL_POLL_MIN_S = 60.0
RENEWAL_POLL_MAX_S = 86_400.0
"""How often to poll the CA for its suggested renewal time, and the bounds for the interval that it asks for."""


class RenewalInfo(NamedTuple):
    """A CA's suggestion for a certificate."""

    renew_s: float
    retry_after_s: float
    """When to ask again; 0 if it does not say."""


class OrderError(NodeError):
    """An order has failed."""

    def __init__(
        self,
        text: str,
        *,
        rejected: bool,
        retry_after_s: float = 0.0,
        kind: str = "",
        hosts: Mapping[str, str] | None = None,
    ) -> None:
        """``rejected`` is true if the CA rejected the order, and false if it was unreachable.

        ``retry_after_s`` is the CA's ``Retry-After`` value, and ``kind`` is the ACME error type. If particular hosts
        have failed, ``hosts`` maps each of them to the reason.
        """
        super().__init__(text)
        self.rejected = rejected
        self.retry_after_s = retry_after_s
        self.kind = kind
        self.hosts = hosts or {}


def validation_error(hosts: Mapping[str, str], *, rejected: bool = True) -> OrderError:
    """Return the error for hosts that cannot be validated, given the reason for each."""
    return OrderError(
        "; ".join(f"{host}: {reason}" for host, reason in hosts.items()), rejected=rejected, hosts=hosts
    )


def retry_after_s(header: str, now: float) -> float:
    """Parse a ``Retry-After`` header, in seconds or as a date; 0 if it is invalid."""
    try:
        wait_s = int(header) if header.isdigit() else parsedate_to_datetime(header).timestamp() - now
    except ValueError:
        return 0.0
    return min(max(wait_s, 0.0), 30 * 86_400.0)


def fallback_hosts(
    spec: AcmeEntry, row: AcmeCertificate, errors_by_host: Mapping[str, str], now: float
) -> tuple[str, ...]:
    """After some hosts have failed, return the hosts for a new order; empty to keep the current certificate.

    A certificate that covers a failed host is kept until halfway between its renewal time and its expiry.
    """
    remaining_hosts = tuple(host for host in spec.names if host not in errors_by_host)
    if len(remaining_hosts) == len(spec.names):
        return ()
    if not row.certificate:
        return remaining_hosts
    renew_s = parse_timestamp(row.renew_at)
    covered_hosts = set(row.hosts)
    if covered_hosts & errors_by_host.keys():
        return remaining_hosts if now >= (renew_s + parse_timestamp(row.expires_at)) / 2 else ()
    return remaining_hosts if now >= renew_s or not covered_hosts.issuperset(remaining_hosts) else ()


def parse_timestamp(text: str) -> float:
    """Parse a stored timestamp; 0 if it is empty."""
    return datetime.fromisoformat(text).timestamp() if text else 0.0


def order_parameters(spec: AcmeEntry) -> str:
    """Return the order's parameters as a string. A certificate is replaced when they change."""
    return to_json([spec.names, spec.url, spec.key_type]).decode()


def due_s(spec: AcmeEntry, index: int, row: AcmeCertificate) -> float:
    """Return when a certificate is due to be ordered. ``index`` is the entry's ModifyIndex."""
    if row.retry_at and row.tried_index == index:
        return parse_timestamp(row.retry_at)
    if not row.certificate or row.order_parameters != order_parameters(spec):
        return 0.0
    return parse_timestamp(row.renew_at)


def mark_due(spec: AcmeEntry, index: int, row: AcmeCertificate, now: float) -> AcmeCertificate:
    """Return the row, updated so that an order is due immediately.

    If only the backoff delayed the order, the renewal time is kept. Resetting it would make each retry for a failing
    host renew the certificate of the other hosts, and count against the CA's duplicate certificate limit.
    """
    row = replace(row, retry_at="", problem="")
    return row if due_s(spec, index, row) <= now else replace(row, renew_at=format_time(now))


def renewal_and_expiry(chain: str, jitter: float) -> tuple[float, float]:
    """Return the renewal and expiry times of a new certificate. ``jitter`` is a random number from 0 to 1."""
    return _at_fraction(chain, RENEWAL_FRACTION - RENEWAL_JITTER * jitter), _at_fraction(chain, 1)


def _at_fraction(chain: str, fraction: float) -> float:
    leaf = x509.load_pem_x509_certificates(chain.encode())[0]
    not_before = leaf.not_valid_before_utc.timestamp()
    not_after = leaf.not_valid_after_utc.timestamp()
    return not_before + (not_after - not_before) * fraction


def suggested_renewal(row: AcmeCertificate, info: RenewalInfo, now: float) -> str:
    """Return a certificate's renewal time, given the CA's suggestion. A renewal that is already due stays due.

    A later time is followed too, because Let's Encrypt exempts a renewal from rate limits only within its window.
    """
    if parse_timestamp(row.renew_at) <= now:
        return row.renew_at
    return format_time(min(info.renew_s, _at_fraction(row.certificate, RENEWAL_FRACTION_MAX)))


def poll_interval_s(info: RenewalInfo | None) -> float:
    """Return how long to wait before asking the CA for its suggestion again."""
    if info is None or not info.retry_after_s:
        return RENEWAL_POLL_S
    return min(max(info.retry_after_s, RENEWAL_POLL_MIN_S), RENEWAL_POLL_MAX_S)


def backoff_s(error: Exception, failures: int, jitter: float) -> float:
    """Return the backoff after ``failures`` failures, the last of which was ``error``."""
    rejected, requested_s = (error.rejected, error.retry_after_s) if isinstance(error, OrderError) else (False, 0.0)
    backoff = Backoff(REJECTED_BACKOFF_S if rejected else UNREACHABLE_BACKOFF_S, BACKOFF_MAX_S, jitter=0.0)
    return max(backoff.delay_s(failures - 1) * (1 + jitter / 10), requested_s)
