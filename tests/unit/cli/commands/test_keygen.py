"""``lictor keygen`` prints a key that the agent accepts for ``encrypt``."""

import base64

import pytest

from cli.main import main
from node.security.join_port.secret import SharedSecret


def test_each_key_is_unique_and_valid_as_a_shared_secret(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["keygen"]) == main(["keygen"]) == 0
    first, second = capsys.readouterr().out.split()
    assert first != second
    assert len(base64.b64decode(first, validate=True)) == 32
    assert SharedSecret(first).cluster_key != SharedSecret(second).cluster_key
