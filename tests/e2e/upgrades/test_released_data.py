"""The directories and the backup that each release has written open whole."""

import json
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.nodes.agent_process import LICTOR
from tests.support.nodes.released import PREVIOUS
from tests.support.nodes.released_data import FOLDER, Site
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow

VERSIONS = [f"0.{minor}.0" for minor in range(2, int(PREVIOUS.version.split(".")[1]) + 1)]
"""`test_released_state.py` has the data of 0.1.0."""


def losses(old: Any, new: Any, path: str = "") -> Iterator[str]:
    """Yield what an old answer has and a new one lacks. New fields, and the wording of messages, are no loss."""
    if isinstance(old, dict) and isinstance(new, dict):
        for key, value in old.items():
            yield from losses(value, new.get(key), f"{path}.{key}")
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for number, pair in enumerate(zip(old, new, strict=True)):
            yield from losses(*pair, f"{path}[{number}]")
    elif old != new and (old or new) and not path.endswith(".Message"):
        yield f"{path}: {old!r} became {new!r}"


@pytest.mark.parametrize("version", VERSIONS)
def test_the_data_and_the_backup_of_a_release_open_whole(version: str, tmp_path: Path) -> None:
    with tarfile.open(FOLDER / f"{version}.tar.xz") as archive:
        archive.extractall(tmp_path)
    answers = json.loads((tmp_path / "answers.json").read_text())
    site = Site(tmp_path)

    def lost() -> list[str]:
        return list(losses(answers, {path: site.get(path) for path in answers}))

    with site.running(LICTOR):
        assert lost() == []
        assert site.get("agent/connect/ca/leaf/web")["CertPEM"], "the key of the CA is usable"
        site.call("DELETE", "kv/app/?recurse")
        site.call("PUT", "snapshot", (tmp_path / "backup.snap").read_bytes())
        wait_until(lost, equals=[], ignoring=(OSError,))
