"""Write every test's ID and markers to a JSON file: ``python -m tests.tiers.inventory FILE``."""

import json
import sys
from pathlib import Path

import pytest


class _Writer:
    def __init__(self, path: Path) -> None:
        self._path = path

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        markers = {item.nodeid: [marker.name for marker in item.iter_markers()] for item in session.items}
        self._path.write_text(json.dumps(markers))


if __name__ == "__main__":
    sys.exit(pytest.main(["--all", "--collect-only", "-qqq", "-n", "0"], plugins=[_Writer(Path(sys.argv[1]))]))
