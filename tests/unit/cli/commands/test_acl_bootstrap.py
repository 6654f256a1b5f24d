"""``lictor acl bootstrap`` takes its secret as Consul does, or as an argument."""

import json
from pathlib import Path

import pytest

from cli.main import main
from tests.support.api.fake_agent import LICTOR_VERSION, agent

SECRET = "0b7e2a44-1111-4222-8333-444455556666"


@pytest.mark.parametrize("argument", [SECRET, "{file}", "@{file}"])
def test_the_secret_is_the_argument_or_in_a_file(tmp_path: Path, argument: str) -> None:
    (file := tmp_path / "management.token").write_text(f"{SECRET}\n")
    with agent(lambda *_: (200, b"{}"), LICTOR_VERSION) as fake:
        assert main(["acl", "bootstrap", "-json", "-http-addr", fake.address, argument.format(file=file)]) == 0
    assert json.loads(fake.bodies[-1]) == {"BootstrapSecret": SECRET}
