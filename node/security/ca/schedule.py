"""When a CA is rotated automatically. Pure."""

import datetime

from cryptography import x509

OVERLAP_MAX = datetime.timedelta(days=1216)
"""A third of ten years. A successor is backdated, so its dates overstate its lifetime."""


def overlap(ca: x509.Certificate) -> datetime.timedelta:
    """Return how long a CA and its successor are both trusted: the last third of its lifetime."""
    return min(OVERLAP_MAX, (ca.not_valid_after_utc - ca.not_valid_before_utc) / 3)


def rotation_time(ca: x509.Certificate) -> datetime.datetime:
    """Return when a CA is due."""
    return ca.not_valid_after_utc - overlap(ca)
