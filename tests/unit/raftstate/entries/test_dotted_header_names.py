"""A dotted spelling of a reserved header is accepted with a warning, because earlier releases accept it."""

import pytest

from raftstate.entries.http_validation import header_change_problems
from raftstate.entries.kinds.jwt_provider import _forwarding_problems
from raftstate.model.proxy.plan import HeaderChange
from raftstate.model.rows.jwt import JwtForwarding
from raftstate.model.values.input_warnings import WarningsTo


@pytest.mark.parametrize(("separator", "errors", "warnings"), [("_", 2, 0), (".", 0, 2), ("", 0, 0)])
def test_other_spellings_of_reserved_headers(separator: str, errors: int, warnings: int) -> None:
    warned: list[str] = []
    with WarningsTo(warned.append):
        problems = [
            *header_change_problems(HeaderChange(remove=(f"Content{separator}Length",))),
            *_forwarding_problems(JwtForwarding(header_name=f"X{separator}Forwarded-User")),
        ]
    assert (len(problems), len(warned)) == (errors, warnings)
