"""The intended changes since the last release. Each corrects a wrong result. Empty this list after a release.

A row says how the last release has read a request, from which the model computes exactly what it has answered.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import Enum

from tests.support.proxy_comparison.compare import fulfills
from tests.support.proxy_comparison.excuses import answers, has_parent_segment
from tests.support.proxy_comparison.mesh import BUILTIN, ENVOY, Pairing
from tests.support.proxy_comparison.model import MANUAL, Model
from tests.support.proxy_comparison.wire import Outcome, Request


class Change(Enum):
    """A quotation from the changelog, the destination's proxy, and the field of `Reading` that was false."""

    def __init__(self, quotation: str, callee: str, field: str) -> None:
        self.quotation = quotation
        self.callee = callee
        self.field = field

    CLAIMS = "ignored a permission on a JWT's claim header", BUILTIN, "sees_claims"
    CLIENT_CERT = "or on `X-Forwarded-Client-Cert`", BUILTIN, "sees_client_cert"
    TOKEN = "Envoy matches `Authorization` as it was sent", ENVOY, "sees_token"


REWRITE_GUARD = "which a `PrefixRewrite` of `/api` would take out of the new prefix"
QUOTATIONS = (*(change.quotation for change in Change), REWRITE_GUARD)


def is_newly_guarded(model: Model, request: Request, pairing: Pairing, before: Outcome, now: Outcome) -> bool:
    """`REWRITE_GUARD`: whether a calling Envoy rejects a path that the last release has rewritten and forwarded."""
    if pairing.caller != ENVOY or now != Outcome(400):
        return False
    if not (has_parent_segment(request) and model.may_reject_rewrite(request)):
        return False
    return any(fulfills(before, answer.fate, model) for answer in answers(model, request, pairing))


def changes_in(model: Model, request: Request, pairing: Pairing, before: Outcome) -> Iterator[Change]:
    """Yield the changes by which the last release had an outcome that this one has not."""
    changes = [change for change in Change if change.callee == pairing.callee]
    former = MANUAL._replace(**dict.fromkeys((change.field for change in changes), False))
    now = answers(model, request, pairing)
    for number, old in enumerate(answers(model, request, pairing, former)):
        if old.fate != now[number].fate and fulfills(before, old.fate, model):
            alone = [
                change
                for change in changes
                if answers(model, request, pairing, MANUAL._replace(**{change.field: False}))[number] != now[number]
            ]
            yield from alone or changes
