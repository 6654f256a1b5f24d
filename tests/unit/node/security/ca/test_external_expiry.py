"""When an external CA's chain and Vault's token end, and what `lictor status` makes of it."""

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from node.security.ca import issuers
from node.security.ca.bundles import Chain
from node.server.mesh_ca import external_ca, vault_client
from raftstate.model.rows.certificates import ExternalCaState
from tests.support.diagnosis.evidence import diagnose
from tests.support.trust.expiring import certificate

NOW, DAY = datetime(2030, 1, 10, tzinfo=UTC), timedelta(days=1)


def chain(*validities: tuple[float, float]) -> Chain:
    """``validities``: the first and last day of each certificate, counted from now."""
    key = ec.generate_private_key(ec.SECP256R1())
    return [certificate(f"ca{i}", NOW + a * DAY, NOW + b * DAY, key) for i, (a, b) in enumerate(validities)]


def problems(certificates: Chain, provider: str = "vault", **state: Any) -> list[Any]:
    status = external_ca.status_of(ExternalCaState(provider=provider, **state), certificates)
    return diagnose(external_ca=status, now=NOW.timestamp()).problems


@pytest.mark.parametrize("provider", ["manual", "vault"])
@pytest.mark.parametrize(
    ("validities", "expected"),
    [
        ([(-325, 40), (-900, 900)], None),
        ([(-345, 20), (-900, 900)], ("warning", "CN=ca0")),
        ([(-366, -1), (-900, 900)], ("problem", "CN=ca0")),
        ([(-5, 5), (-900, 900)], None),
        ([(-8, 2), (-900, 900)], ("warning", "CN=ca0")),
        ([(0, 365), (-3650, 5)], ("warning", "CN=ca1")),
        ([(0, 5), (-3650, 5)], ("warning", "CN=ca1")),  # just renewed, and cut short by the issuer
        ([(0, 1), (-9, 900), (-3650, 20)], ("warning", "CN=ca2")),
    ],
)
def test_each_certificate_warns_by_its_own_validity(provider: str, validities: Any, expected: Any) -> None:
    found = problems(chain(*validities), provider)
    assert [(item.code, item.severity) for item in found] == (
        [("external-ca-expires", expected[0])] if expected else []
    )
    assert all(expected[1] in item.text for item in found)


def test_a_renewal_is_due_before_an_issuer_expires() -> None:
    assert issuers.half_life(chain((0, 365), (-3650, 10))) == NOW + 5 * DAY


def test_a_failing_vault_does_not_hide_when_the_chain_expired() -> None:
    (problem,) = problems(chain((-366, -1), (-900, 900)), error="down")
    assert "expired on 2030-01-09" in problem.text


@pytest.mark.parametrize(
    ("start", "end", "verb"),
    [(-20, 10, ""), (-26, 6, "expires"), (-1, 1, ""), (-5, 1, "expires"), (-5, -1, "expired")],
)
def test_a_token_is_reported_near_its_end(start: int, end: int, verb: str) -> None:
    issued, expires = ((NOW + days * DAY).timestamp() for days in (start, end))
    found = problems(chain((0, 365), (-900, 900)), token_issued=issued, token_expires=expires)
    assert [item.code for item in found] == (["external-ca-token-expires"] if verb else [])
    assert all(f"token {verb} on" in item.text for item in found)


@pytest.mark.parametrize(
    ("fields", "lease_s", "expected"),
    [
        ({"expire_time": None}, 0, 0),
        ({}, 60, 0),
        ({}, 0, NOW.timestamp()),  # not renewable
        ({}, 40, NOW.timestamp()),  # at the maximum TTL
        ({"explicit_max_ttl": 500}, 60, 1500),
    ],
)
def test_the_end_of_a_token(fields: dict[str, Any], lease_s: int, expected: float) -> None:
    token = vault_client.Token(**{"creation_time": 1000, "creation_ttl": 60, "expire_time": NOW} | fields)
    assert token.final_expiry(lease_s) == expected
