"""Which long tests are left out: those whose subject has not changed since all tests passed.

``tests/passed`` names the commit at which ``pytest --all`` passed last. Where git cannot tell what has changed since,
as in a clone without that commit, none is left out.
"""

from __future__ import annotations

import functools
import subprocess
from collections.abc import Iterable
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PASSED = ROOT / "tests" / "passed"

ALWAYS = ("tests/support", "tests/conftest.py", "pyproject.toml", "requirements.lock", "setup.py")
"""A change of these may change the result of any test."""
SERVERS = ("raftstate", "node/server", "node/client", "node/rpc", "node/tls", "node/main.py", "cli/cluster")
E2E = tuple(f"tests/e2e/{name}.py" for name in ("conftest", "support_e2e", "support_envoy", "support_envoy_calls"))
PRODUCT = ("cli", "node", "proxy", "raftstate")
PAGE = "node/http/ui"
APART = (PAGE, "cli/chaos", "cli/check", "cli/completion.py", "cli/from_consul", "cli/reference.py")
"""The parts of the product that nothing else rests on: a change of them counts where a subject names them."""
SITE = (
    *("node", PAGE, "raftstate", "proxy/errors.py", "proxy/net/tasks.py"),
    *(f"proxy/{name}" for name in ("authz", "balancing", "identity", "mux", "net", "outbound")),
)
"""What the page's tests have in their process."""
SUBJECTS: dict[str, tuple[str, ...]] = {
    "tests/packages/": (
        *("packaging", "docs/install.md", "docs/operations.md", "cli", "node"),
        *("cli/check", "cli/completion.py", "cli/reference.py"),
    ),
    "tests/chaos/": (*SERVERS, "cli/chaos"),
    "tests/simulation/": ("raftstate",),
    "tests/e2e/test_lost_disks": SERVERS,
    "tests/e2e/test_mixed_releases": SERVERS,
    "tests/e2e/test_example_failover": ("cli", "node", "raftstate", "examples"),
    "tests/e2e/test_pyconsul_suite": ("cli", "node", "raftstate"),
    "tests/e2e/test_foreign_": (*E2E, *PRODUCT),
    "tests/e2e/test_envoy": (*E2E, *PRODUCT),
    "tests/hosts/": (*PRODUCT, "examples", "README.md"),
    "tests/soak/": (*PRODUCT, "cli/chaos"),
    "tests/ui/test_broken": (*PRODUCT, PAGE),
    "tests/ui/test_demo": (*PRODUCT, PAGE),
    "tests/ui/": SITE,
}
"""What the long tests test, by what their files' paths begin with; the first that fits counts."""


def _git(*arguments: str) -> list[str]:
    """Return the lines that git prints; raises CalledProcessError where it cannot say."""
    done = subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=True)
    return done.stdout.splitlines()


@functools.cache
def changed_files() -> tuple[str, ...] | None:
    """Return the files that differ from when all tests passed; None where that cannot be said."""
    try:
        changed = _git("diff", "--name-only", PASSED.read_text().strip(), "--")
        return (*changed, *_git("ls-files", "--others", "--exclude-standard"))
    except (subprocess.CalledProcessError, OSError):
        return None


def has_changed(paths: Iterable[str], files: Iterable[str] | None) -> bool:
    """Whether one of the files is one of the paths or below it. Without a known past everything has changed."""
    return files is None or any(_is_below(file, path) for file in files for path in paths)


def _is_below(file: str, path: str) -> bool:
    apart = next((one for one in APART if f"{file}/".startswith(f"{one}/")), path)
    return f"{file}/".startswith(f"{path}/") and f"{path}/".startswith(f"{apart}/")


def is_proved(test: str, files: Iterable[str] | None) -> bool:
    """Whether a file of tests is a long one whose subject, and itself, are as they were when it passed."""
    begins = next((begin for begin in SUBJECTS if test.startswith(begin)), None)
    if begins is None:
        return False
    own = begins.rstrip("/") if begins.endswith("/") else test
    return not has_changed((*ALWAYS, own, *SUBJECTS[begins]), files)
