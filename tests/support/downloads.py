"""Tells a failed download from a failed test. The gate repeats a part that could not download something."""

import re
import subprocess
from collections.abc import Sequence
from pathlib import Path

TIMEOUT_S = 120
_NETWORK_ERROR = re.compile(
    "Temporary failure (in name resolution|resolving)|Could not resolve|Failed to fetch"  # glibc, apt and curl
    "|connection broken by|ReadTimeoutError|too many 50[0-9] error responses"  # pip
    "|npm (error|ERR!) network"
    "|urlopen error"
)


class DownloadFailed(Exception):
    """A package could not be downloaded, which says nothing about Lictor."""


def require_success(code: int, output: str) -> None:
    """Fail if a program that downloads packages has failed. Raises DownloadFailed if it blames the network."""
    if code and _NETWORK_ERROR.search(output):
        raise DownloadFailed(output)
    assert code == 0, output


def download(command: Sequence[str | Path], directory: Path) -> None:
    """Run a program that only downloads a package. Raises DownloadFailed."""
    from tests.support.plugins.isolation import host_network

    try:
        with host_network():
            subprocess.run(command, cwd=directory, check=True, timeout=TIMEOUT_S, stdin=subprocess.DEVNULL)
    except subprocess.SubprocessError as error:
        raise DownloadFailed(str(error)) from None
