"""The packages and root directories, which are built once for all workers.

To keep them between runs, name a directory in ``LICTOR_ARTIFACTS``, and delete from it what must be built again.
"""

import os
from pathlib import Path

import pytest

from tests.packages.artifacts import build_once
from tests.support.system.hosts import require_hosts

TIMEOUT_S = 2700
"""Any test may be the one that waits for the builds."""


def pytest_itemcollected(item: pytest.Item) -> None:
    item.add_marker(pytest.mark.timeout(TIMEOUT_S))


@pytest.fixture(scope="session")
def artifacts(tmp_path_factory: pytest.TempPathFactory) -> Path:
    require_hosts()
    shared = tmp_path_factory.getbasetemp()
    if "PYTEST_XDIST_WORKER" in os.environ:
        shared = shared.parent
    directory = Path(os.environ.get("LICTOR_ARTIFACTS") or shared / "artifacts").absolute()
    directory.mkdir(parents=True, exist_ok=True)
    return directory


@pytest.fixture(scope="session")
def packages(artifacts: Path) -> Path:
    """The directory with what ``packaging/build`` makes."""
    return build_once(artifacts / "packages")


@pytest.fixture(scope="session")
def last_package(artifacts: Path) -> Path:
    """The Debian package of the last release."""
    (package,) = build_once(artifacts / "last-release").glob("*.deb")
    return package


@pytest.fixture(scope="session")
def debian(artifacts: Path) -> Path:
    """The root directory of a new Debian system, with systemd-resolved enabled and dnsmasq disabled."""
    return build_once(artifacts / "debian")


@pytest.fixture(scope="session")
def installed(artifacts: Path) -> Path:
    """The same with the package installed, and a copy of it in ``/root``."""
    return build_once(artifacts / "installed")
