"""The parts of the full run. Each should take under ten minutes on two cores."""

from __future__ import annotations

from collections.abc import Iterable
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple


class Part(NamedTuple):
    """Either a shell command, or the tests with a marker of the full tier in some files."""

    name: str
    command: str = ""
    """To resume, it can keep a list in the file ``$PASSED_FILES``."""
    files: str = ""
    """Patterns below ``tests/``, separated by spaces. A file belongs to the first part that matches it."""
    workers: int = 3
    """Three clusters keep two cores busy. A fourth only adds heartbeats and polling, and lets deadlines pass."""


def _e2e(folder: str) -> Part:
    return Part(folder.replace("_", "-"), files=f"e2e/{folder}/*")


def _previous_release(initials: str) -> Part:
    command = f"python -m tests.previous_release 'test_[{initials}]*.py'"
    return Part(f"previous-release-{initials}", command=command + ' --passed-files "$PASSED_FILES"')


_E2E_FOLDERS = sorted(path.parent.name for path in Path(__file__).parents[1].glob("e2e/*/__init__.py"))
_TRANSFERS = "python -m tests.property.transfers"
_API = "python -m tests.support.consul.differential"
_PROXIES = "python -m tests.support.proxy_comparison"
PARTS = (
    Part("quick", command="pytest"),
    Part("quick-busy", command="bash .ci/busy.sh"),
    Part("merge", command="pytest --tier merge -m 'not smoke'"),
    Part("newest-python", command="bash .ci/newest-python.sh"),
    Part("oldest-dependencies", command="bash .ci/oldest-dependencies.sh"),
    Part("end-of-life", command='packaging/check-release "$(uname -m)"'),
    Part("arm", command="bash .ci/arm.sh"),
    Part("modules", files="unit/* property/* security/* gate/*"),
    Part("integration", files="integration/*"),
    Part("raft-simulation", files="simulation/test_*", workers=1),
    Part("cluster-simulation", files="simulation/*", workers=1),
    Part("new-raft-seeds", command='python -m tests.simulation.run --seeds 1000 --start "$(date +%s)"'),
    Part("new-slow-raft-seeds", command='python -m tests.simulation.run --slow --seeds 500 --start "$(date +%s)"'),
    Part("raft-search", command="python -m tests.simulation.exhaustive --cpu-seconds 300"),
    Part("new-cluster-seeds", command="python -m tests.simulation.cluster search --minutes 8"),
    Part("new-view-seeds", command="python -m tests.simulation.views --seeds 100"),
    Part("new-fleet-seeds", command="python -m tests.simulation.fleet search --seeds 3000"),
    Part("new-transfer-seeds", command=f"{_TRANSFERS} --seeds 3000 && {_TRANSFERS} --seeds 500 --envoy"),
    Part("new-api-seeds", command=f'{_API} --seeds 300 --start "$(date +%s)"'),
    Part("new-proxy-seeds", command=f"{_PROXIES} --seeds 100"),
    Part("previous-release-api", command=f"{_API} --release --seeds 150"),
    Part("previous-release-proxies", command=f"{_PROXIES} --release beside --seeds 40"),
    *map(_previous_release, ("a-d", "e", "f-l", "m-r", "s-z")),
    *map(_e2e, _E2E_FOLDERS),
    Part("chaos", files="chaos/*", workers=2),
    Part("soak", files="soak/*", workers=1),
    Part("ui", files="ui/*"),
    Part("transparent", files="hosts/transparent/*"),
    Part("hosts", files="hosts/*"),
    Part("kubernetes", files="kubernetes/test_kubernetes.py", workers=1),
    Part("kubernetes-apps", files="kubernetes/test_applications.py", workers=1),
    Part("kubernetes-upgrade", files="kubernetes/*", workers=1),
    Part("build", command="python -m tests.packages"),
    Part("package-upgrades", files="packages/test_upgrade.py packages/test_rollback.py", workers=2),
    Part("package-migration", files="packages/test_migration.py", workers=1),
    Part("package-guides", files="packages/test_debian.py packages/test_host_*", workers=2),
    Part("packages", files="packages/*"),
)


def part_of(file: str) -> Part | None:
    """Return the part that runs a file's marked tests."""
    name = file.removeprefix("tests/")
    for part in PARTS:
        if any(fnmatchcase(name, pattern) for pattern in part.files.split()):
            return part
    return None


def files_of(part: Part, files: Iterable[str]) -> list[str]:
    return sorted(file for file in files if part_of(file) == part)
