"""The parts of the gate, which says whether a commit is good, and of the search, which looks for unknown faults."""

from collections.abc import Iterable
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple


class Part(NamedTuple):
    """Either a shell command, or all tests in some files."""

    name: str
    command: str = ""
    """It can list the files that pass in ``$PASSED_FILES``, to resume, and each failure at once in ``$FAILURES``."""
    files: str = ""
    """Patterns below ``tests/``, separated by spaces. A file belongs to the first part that matches it."""
    workers: int = 3
    """Three clusters keep two cores busy. A fourth only adds heartbeats and polling, and lets deadlines pass."""
    is_background: bool = False
    """Whether it has no deadlines in real time, and so can use the CPU that the other parts leave idle."""


def _e2e(folder: str) -> Part:
    return Part(folder.replace("_", "-"), files=f"e2e/{folder}/*")


def _previous_release(name: str, arguments: str) -> Part:
    lists = '--passed-files "$PASSED_FILES" --failures "$FAILURES"'
    return Part(name, command=f"python -m tests.previous_release {arguments} {lists}")


_E2E_FOLDERS = sorted(path.parent.name for path in Path(__file__).parents[1].glob("e2e/*/__init__.py"))
_TRANSFERS = "python -m tests.property.transfers"
_API = 'python -m tests.support.consul.differential --failures "$FAILURES"'
_LIFE = 'python -m tests.support.consul.life --failures "$FAILURES"'
_PROXIES = 'python -m tests.support.proxy_comparison --failures "$FAILURES"'
GATE = (
    Part("build", command="python -m tests.packages", is_background=True),
    Part("cluster-simulation", files="simulation/cluster/*", workers=1, is_background=True),
    Part("simulations", files="simulation/*", workers=1, is_background=True),
    Part("raft-search", command="python -m tests.simulation.exhaustive --cpu-seconds 300", is_background=True),
    Part("static", files="gate/*"),
    Part("unit", files="unit/*"),
    Part("property", files="property/* security/*"),
    Part("integration", files="integration/*"),
    *map(_e2e, _E2E_FOLDERS),
    Part("chaos", files="chaos/*", workers=2),
    Part("soak", files="soak/*", workers=1),
    Part("ui", files="ui/*"),
    Part("transparent", files="hosts/transparent/*"),
    Part("hosts", files="hosts/*"),
    _previous_release("previous-release", "--only changed"),
    Part("previous-release-api", command=f"{_API} --release --seeds 150 --start 0"),
    Part("previous-release-proxies", command=f"{_PROXIES} --release beside --seeds 40 --start 0"),
    Part("kubernetes", files="kubernetes/test_kubernetes.py", workers=1),
    Part("kubernetes-apps", files="kubernetes/test_applications.py", workers=1),
    Part("kubernetes-upgrade", files="kubernetes/*", workers=1),
    Part("package-upgrades", files="packages/test_upgrade.py packages/test_rollback.py", workers=2),
    Part("package-guides", files="packages/test_migration.py packages/test_debian.py packages/test_host_*"),
    Part("packages", files="packages/*"),
)
"""Every test, with fixed seeds. The parts that need the packages are last, so that those are built meanwhile."""

SEARCH = (
    Part("new-raft-seeds", command='python -m tests.simulation.run --seeds 1000 --start "$(date +%s)"'),
    Part("new-slow-raft-seeds", command='python -m tests.simulation.run --slow --seeds 500 --start "$(date +%s)"'),
    Part("new-cluster-seeds", command="python -m tests.simulation.cluster search --minutes 8"),
    Part("new-view-seeds", command="python -m tests.simulation.views --seeds 100"),
    Part("new-fleet-seeds", command="python -m tests.simulation.fleet search --seeds 3000"),
    Part("new-slowness-seeds", command='python -m tests.support.slowness --seeds 20 --start "$(date +%s)"'),
    Part("new-transfer-seeds", command=f"{_TRANSFERS} --seeds 3000 && {_TRANSFERS} --seeds 500 --envoy"),
    Part("new-api-seeds", command=f'{_API} --seeds 300 --start "$(date +%s)"'),
    Part("new-life-seeds", command=f'{_LIFE} --seeds 200 --start "$(date +%s)"'),
    Part("new-proxy-seeds", command=f"{_PROXIES} --seeds 100"),
    Part("new-release-seeds", command=f"{_PROXIES} --release beside --seeds 40"),
    Part("repetitions", command='python -m tests.tiers.repeat --minutes 20 --failures "$FAILURES"'),
    Part("mutants", command="bash .ci/mutants.sh"),
    Part("quick-busy", command="bash .ci/busy.sh"),
    Part("newest-python", command="bash .ci/newest-python.sh"),
    Part("newest-dependencies", command="bash .ci/dependencies.sh newest"),
    Part("oldest-dependencies", command="bash .ci/dependencies.sh oldest"),
    Part("end-of-life", command='packaging/check-release "$(uname -m)"'),
    Part("arm", command="bash .ci/arm.sh"),
    *(
        _previous_release(f"previous-release-{initials}", f"--only unchanged 'test_[{initials}]*.py'")
        for initials in ("a-d", "e", "f-l", "m-r", "s-z")
    ),
)
"""What can fail without a change of ours, and what mostly repeats the gate."""


def part_of(file: str) -> Part | None:
    """Return the part of the gate that runs a file's tests."""
    name = file.removeprefix("tests/")
    for part in GATE:
        if any(fnmatchcase(name, pattern) for pattern in part.files.split()):
            return part
    return None


def files_of(part: Part, files: Iterable[str]) -> list[str]:
    return sorted(file for file in files if (found := part_of(file)) and found.name == part.name)
