"""py-consul's own tests, as published, against Lictor servers."""

import os
import shutil
import subprocess
import sys
import tarfile
from importlib.metadata import version
from pathlib import Path

import pytest

from tests.support.downloads import download
from tests.support.system.hosts import require_hosts

pytestmark = pytest.mark.external

REPOSITORY = Path(__file__).parents[3]
LEFT_OUT = {
    "tests/api/test_catalog.py::TestCatalog::test_catalog_gateway_services": "gateways",
}
"""Tests of what Lictor does not have, each with what that is."""


@pytest.mark.timeout(900)
def test_py_consuls_own_tests_pass(tmp_path: Path) -> None:
    require_hosts()
    released = f"py-consul=={version('py-consul')}"
    flags = ("download", "--quiet", "--no-deps", "--no-binary", "py-consul")
    download([sys.executable, "-m", "pip", *flags, "--dest", tmp_path, released], tmp_path)
    (archive,) = tmp_path.glob("*.tar.gz")
    with tarfile.open(archive) as opened:
        opened.extractall(tmp_path)
    suite = archive.with_name(archive.name.removesuffix(".tar.gz"))
    shutil.copy(REPOSITORY / "tests/support/consul/pyconsul_conftest.py", suite / "conftest.py")
    options = ("-q", "-p", "no:cacheprovider", "-p", "no:xdist", "-o", "asyncio_mode=auto", "-o", "addopts=")
    left_out = [f"--deselect={name}" for name in LEFT_OUT]
    # The tests ask 127.0.0.1:8500, so they get a network of their own.
    own_network = ("unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh")
    command = [*own_network, sys.executable, "-m", "pytest", *options, "tests", *left_out]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    environment["PYTHONPATH"] = str(REPOSITORY)
    done = subprocess.run(command, cwd=suite, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-20_000:] + done.stderr[-5_000:]
