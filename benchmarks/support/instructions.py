"""The instructions that a pair of sidecars executes, counted by Valgrind's Callgrind.

Unlike CPU time, the count does not depend on the machine's load, so it shows a difference of 1% between two releases.
It excludes the kernel. ``python -m benchmarks.releases --only instructions`` uses it.
"""

import re
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path

PATIENCE_S = 900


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
        """Return the instructions per call. ``load`` returns how many calls it made; its first run is a warm-up.

        Valgrind translates code when it first runs. On a busy machine, that can take longer than a sidecar's own
        timeouts. So if ``load`` raises OSError, the warm-up and the count start again.
        """
        _control("--instr=on", pids)
        deadline = time.monotonic() + PATIENCE_S
        while True:
            try:
                load()
                _control("--zero", pids)
                calls = load()
                break
            except OSError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(1)
        _control("--dump", pids)
        return sum(map(self._last_total, pids)) / calls

    def _last_total(self, pid: int) -> int:
        profile = max(self._directory.glob(f"profile.{pid}.*"), key=lambda path: int(path.suffix[1:]))
        return int(re.findall(r"(?m)^(?:totals|summary): (\d+)", profile.read_text())[0])


def _control(command: str, pids: Sequence[int]) -> None:
    for pid in pids:
        subprocess.run(["callgrind_control", command, str(pid)], check=True, capture_output=True)
