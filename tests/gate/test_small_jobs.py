"""Each small job is written once. Copies come to disagree about IPv6, encodings and rounding."""

import re
from functools import cache
from typing import NamedTuple

import pytest

from cli.compiled import ROOT


class Job(NamedTuple):
    home: str
    """The file whose functions do the job."""
    patterns: tuple[str, ...]
    """What a copy looks like. Each begins with plain text, which makes the search fast."""
    exceptions: dict[str, str]


JOBS = {
    "split a host and a port": Job(
        "raftstate/model/values/address.py",
        (
            r"""rpartition\(b?["']:["']""",
            r"""rsplit\(b?["']:["']""",
            r"""rfind\(b?["']:["']""",
            r"port = .*\(\":\"[,)]",
        ),
        {
            "cli/commands/acl/rows.py": "NAME:DATACENTER",
            "cli/commands/connect/namespace.py": "ENGINE:CONTAINER",
            "cli/commands/setup/services.py": "SERVICE:PORT",
            "cli/local/cluster/app_launcher.py": "a script that imports only the standard library",
            "node/server/keys/acme/transport.py": "a URN",
            "proxy/http/cors.py": "bytes, for each request",
            "proxy/transparent/targets.py": "ENGINE:CONTAINER",
        },
    ),
    "read /proc": Job(
        "proxy/net/proc.py",
        (r'/stat"', r'/ "stat"', r'/proc[/"].*\.read_text\(', r'listdir\("/proc"', r'"/proc/net/tcp', r"/boot_id"),
        {
            "node/processes/sidecar/wrapped/witness.py": "a script that imports only the standard library",
            "proxy/transparent/user_namespace.py": "maps of IDs, which hold only digits",
        },
    ),
    "format a time as RFC 3339": Job(
        "raftstate/model/values/times.py", (r"""replace\(["']\+00:00""", r"%dT%H:%M", r'isoformat\(.*\) \+ "Z"'), {}
    ),
    "name a certificate's subject or issuer": Job(
        "node/host/x509.py", (r"AuthorityKeyIdentifier[(.]", r"NameAttribute\(\s*[\w.]*COMMON_NAME"), {}
    ),
    # msgspec's own classes miss invalid UTF-8 and deep nesting. Catch ValueError and RecursionError instead.
    "tell JSON's syntax errors from other damage": Job(
        "node/config/input/json_text.py",
        (r"msgspec\.DecodeError", r"msgspec\.MsgspecError"),
        {
            "raftstate/entries/extensions.py": "decides the result of a log entry",
            "raftstate/state/replication.py": "decides the result of a log entry",
        },
    ),
    "try a lock": Job("node/host/directory_lock.py", ("LOCK_NB",), {}),
    "write Prometheus's text": Job("raftstate/model/values/prometheus.py", ("# TYPE ", "# HELP "), {}),
}


@cache
def sources() -> dict[str, str]:
    files = (file for package in ("cli", "node", "proxy", "raftstate") for file in (ROOT / package).rglob("*.py"))
    return {str(file.relative_to(ROOT)): file.read_text() for file in files}


@pytest.mark.parametrize("name", JOBS)
def test_a_small_job_has_no_second_copy(name: str) -> None:
    job = JOBS[name]
    patterns = [re.compile(pattern) for pattern in job.patterns]
    found = {file for file, text in sources().items() if any(pattern.search(text) for pattern in patterns)}
    assert found == {job.home, *job.exceptions}, f"use the functions of {job.home}"


def test_pathlib_does_not_decide_whether_a_file_exists() -> None:
    """It reports a file as missing if it may not be examined."""
    call = re.compile(r"(?<!entry)\.(exists|is_file|is_dir)\(\)|Path\.(exists|is_file|is_dir)\b")
    assert not [file for file, text in sources().items() if file.startswith(("cli", "node")) and call.search(text)]
