"""Runs ``systemctl``."""

import subprocess

from node.host.errors import HostError

_NOT_ACTIVE = 3
"""The exit status of ``systemctl is-active``."""


def run_systemctl(*words: str) -> subprocess.CompletedProcess[str]:
    """Return its result, also if it fails."""
    return subprocess.run(["systemctl", *words], check=False, capture_output=True, text=True, errors="replace")


def systemctl(*words: str) -> str:
    """Return its output. Raises HostError."""
    done = run_systemctl(*words)
    if done.returncode:
        raise HostError(f"systemctl {' '.join(words)} failed: {done.stderr.strip()}")
    return done.stdout


def systemctl_output(*words: str) -> str:
    """Return its output, also if it fails; empty if it is not installed."""
    try:
        return run_systemctl(*words).stdout.strip()
    except FileNotFoundError:
        return ""


def has_exited(service: str) -> bool:
    """Whether a service is down, and systemd is not about to start or restart it."""
    unit = f"{service.removesuffix('.service')}.service"  # list-jobs matches only whole names
    if systemctl_output("list-jobs", "--no-legend", "--", unit):  # first, because a job that ends leaves it active
        return False
    state = run_systemctl("is-active", "--", unit)
    return state.returncode == _NOT_ACTIVE and state.stdout.strip() not in ("activating", "deactivating")


def running_services(*properties: str) -> list[dict[str, str]]:
    """Return these properties of each running service. Raises HostError."""
    rows = systemctl("list-units", "--type=service", "--state=running,start", "--plain", "--no-legend", "--full")
    units = [row.split()[0] for row in rows.splitlines()]
    blocks = systemctl("show", f"--property={','.join(properties)}", "--", *units).split("\n\n")
    return [dict(line.split("=", 1) for line in block.splitlines() if "=" in line) for block in blocks]
