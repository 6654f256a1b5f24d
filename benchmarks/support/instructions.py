"""The instructions that a pair of sidecars executes, counted by Valgrind's Callgrind.

Unlike CPU time, the count does not depend on the machine's load, so it shows a difference of 1% between two releases.
It excludes the kernel. ``python -m benchmarks.releases --only instructions`` uses it.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path


class Callgrind:
    """Counts the instructions of processes that were started by :attr:`launcher`."""

    def __init__(self, directory: Path) -> None:
        """Callgrind writes its profiles to ``directory``."""
        self._directory = directory
        self.launcher = (
            *("valgrind", "--tool=callgrind", "--instr-atstart=no"),
            *(f"--callgrind-out-file={directory}/profile.%p", f"--log-file={directory}/valgrind.%p"),
        )

    def per_call(self, pids: Sequence[int], load: Callable[[], int]) -> float:
        """Return the instructions per call. ``load`` returns how many calls it made; its first run is a warm-up."""
        _control("--instr=on", pids)
        load()
        _control("--zero", pids)
        calls = load()
        _control("--dump", pids)
        return sum(map(self._last_total, pids)) / calls

    def _last_total(self, pid: int) -> int:
        profile = max(self._directory.glob(f"profile.{pid}.*"), key=lambda path: int(path.suffix[1:]))
        return int(re.findall(r"(?m)^(?:totals|summary): (\d+)", profile.read_text())[0])


def _control(command: str, pids: Sequence[int]) -> None:
    for pid in pids:
        subprocess.run(["callgrind_control", command, str(pid)], check=True, capture_output=True)
