"""A logged error keeps its cause, whatever state the process is in."""

import subprocess
import sys

import pytest

WITHOUT_DESCRIPTORS = """
import logging, resource, sys
from proxy.logs import formats
if sys.argv[1] == "json":
    formats.use_json()
logging.basicConfig(handlers=[formats.proxy_handler()])
resource.setrlimit(resource.RLIMIT_NOFILE, (3, 3))
try:
    try:
        open("/dev/null")
    except OSError as error:
        raise RuntimeError("no snapshot") from error
except RuntimeError:
    logging.exception("the request has failed")
"""


@pytest.mark.parametrize("form", ["text", "json"])
def test_an_error_is_logged_with_its_cause_without_file_descriptors(form: str) -> None:
    done = subprocess.run(
        [sys.executable, "-c", WITHOUT_DESCRIPTORS, form], capture_output=True, text=True, check=False
    )
    lines = done.stderr.splitlines()
    assert (done.returncode, len(lines)) == (0, 1), done.stderr
    for text in ("the request has failed", "no snapshot", "Too many open files"):
        assert text in lines[0]
