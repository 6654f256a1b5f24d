"""A logged error keeps its cause, whatever state the process is in."""

import subprocess
import sys

import pytest

WITHOUT_DESCRIPTORS = """
import logging, resource, sys
from proxy.logs import console, formats
if sys.argv[1] == "json":
    formats.use_json()
logging.basicConfig(handlers=[formats.proxy_handler()])
resource.setrlimit(resource.RLIMIT_NOFILE, (3, 3))
"""
FAILURE = """
try:
    try:
        open("/dev/null")
    except OSError as error:
        raise RuntimeError("no snapshot") from error
except RuntimeError:
    logging.exception("the request has failed")
"""


def logged(code: str, form: str = "text") -> str:
    argv = [sys.executable, "-c", WITHOUT_DESCRIPTORS + code, form]
    done = subprocess.run(argv, capture_output=True, text=True, check=False)
    lines = done.stderr.splitlines()
    assert (done.returncode, len(lines)) == (0, 1), done.stderr
    return lines[0]


@pytest.mark.parametrize("form", ["text", "json"])
def test_an_error_is_logged_with_its_cause_without_file_descriptors(form: str) -> None:
    line = logged(FAILURE, form)
    for text in ("the request has failed", "no snapshot", "Too many open files"):
        assert text in line


def test_a_cause_that_is_hidden_on_purpose_stays_hidden() -> None:
    """It may quote a secret."""
    line = logged(FAILURE.replace("from error", "from None"))
    assert ("no snapshot" in line, "/dev/null" in line) == (True, False)


def test_a_group_of_errors_keeps_its_members() -> None:
    line = logged('logging.error("failed", exc_info=ExceptionGroup("tasks", [OSError("one"), OSError("two")]))')
    assert ("OSError: one" in line, "OSError: two" in line) == (True, True)


def test_a_note_is_escaped_without_file_descriptors() -> None:
    assert logged(r'print(console.one_line("a\nb\x1b\u202e"), file=sys.stderr)') == r"a\nb\x1b\u202e"
