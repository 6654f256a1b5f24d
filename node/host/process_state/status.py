"""What an agent reports about a process on its host."""

from raftstate.model.wire import Wire

AGENT = "lictor-agent"
SIDECAR = "lictor-sidecar@"
GATEWAY = "lictor-gateway@"
SHARED_PROXY = "lictor-shared-proxy"

PROCESSES_MAX = 100
"""How many an agent reports."""
# A process is in a crash loop if it has crashed this often within this time.
CRASHES_MIN = 3
CRASH_WINDOW_S = 15 * 60.0
RECENT_S = 60.0


# The reasons of a `Condition`.
WAITING = "waiting"
FROZEN = "frozen"
OUT_OF_FILES = "out-of-files"
DNS_BLOCKED = "dns-blocked"
NAME_TAKEN = "name-taken"
RAFT_DATA_LOST = "raft-data-lost"
SETUP_UNFINISHED = "setup-unfinished"
BACKUP_FAILING = "backup-failing"
BACKUPS_MISSING = "backups-missing"
AGENT_STUCK = "agent-stuck"
PROXY_STUCK = "proxy-stuck"
DEREGISTERED = "deregistered"
LOCKED_OUT = "locked-out"


class Condition(Wire, frozen=True):
    """Something that keeps a running process from doing its work."""

    reason: str
    detail: str


class ProcessStatus(Wire, frozen=True):
    """The state of an agent, a proxy, or another of the package's units."""

    name: str
    is_running: bool = True
    start_failed: bool = False
    error: str = ""
    """The fatal error of its last run."""
    exit: str = ""
    """How that run ended otherwise, such as ``it was killed by SIGSEGV``; empty after a clean stop."""
    crashes: int = 0
    """Within `CRASH_WINDOW_S`."""
    crashed_recently: bool = False
    """Within `RECENT_S`."""
    next_start_error: str = ""
    unit_state: str = ""
    """Such as ``activating (auto-restart)``; empty if systemd does not manage it."""
    is_expected: bool = False
    """Whether systemd is configured to keep it running."""
    disabled: str = ""
    """``disabled`` or ``masked`` if its unit would not start at boot."""
    service: str = ""
    """For a sidecar or a gateway."""
    lost_socket: str = ""
    """The path of an agent's host socket, if that has been deleted."""
    conditions: tuple[Condition, ...] = ()

    @property
    def instance(self) -> str:
        """The ID of a sidecar's instance, or the name of a gateway."""
        return self.name.partition("@")[2]

    @property
    def is_healthy(self) -> bool:
        """Whether there is nothing to report."""
        has_warning = self.next_start_error or self.disabled or self.lost_socket or self.conditions
        return self.is_running and self.crashes < CRASHES_MIN and not has_warning
