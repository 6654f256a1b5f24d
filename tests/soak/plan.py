"""A soak test's options, its report, and the clock that it skews."""

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from cli.local.chaos.system_faults import clock_skew_prefix

HARMS = (
    "intentions flapped", "instances killed", "sidecars stopped", "servers restarted", "CA rotated", "clock jumps",
    "stream limits full", "deploys",
)  # fmt: skip
JUMPS_S = (120.0, 0.0, -120.0, 0.0)
"""How far the sidecars' clocks are ahead, one after the other. Certificates begin five minutes before they are
issued."""


@dataclass
class Plan:
    """How long and how hard."""

    minutes: float = 10.0
    seed: int = 0
    within_s: float = 1.0
    pause_s: float = 0.1
    """Between two calls of one worker of the load."""
    only_deploys: bool = False
    """Whether to do no other harm, so that the servers live through it all and are measured too."""
    say: Callable[[str], None] = print


@dataclass
class Report:
    """What came of it."""

    faults: list[str]
    lines: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class Held:
    """What a process holds: calls of the load, descriptors, tasks of its event loop."""

    live_calls: int
    descriptors: int
    tasks: int

    def exceeds(self, before: Held, more: int) -> bool:
        """Tell whether something of the load was left behind: any call, or ``more`` of the others."""
        return self.live_calls > 0 or self.descriptors > before.descriptors + more or self.tasks > before.tasks + more


class Clock:
    """The time of day of the processes that are started with :attr:`prefix`; it can jump while they run."""

    def __init__(self, path: Path) -> None:
        """``path`` is that of a new file. Raises UserFacingError without libfaketime."""
        self._path = path
        self.ahead_s = 0.0
        fixed = [part for part in clock_skew_prefix(1.0) if not part.startswith("FAKETIME=")]
        self.prefix = (*fixed, f"FAKETIME_TIMESTAMP_FILE={path}", "FAKETIME_CACHE_DURATION=1")
        self.jump(0.0)

    def jump(self, ahead_s: float) -> None:
        """Set the clocks so far ahead of this machine's; they follow within a second or two."""
        new = self._path.with_suffix(".new")
        new.write_text(f"{ahead_s:+.0f}s\n")
        new.replace(self._path)
        self.ahead_s = ahead_s
