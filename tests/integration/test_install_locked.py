"""The installer, with the real pip and a directory of small wheels in place of an index."""

import zipfile
from collections.abc import Callable
from importlib import metadata
from pathlib import Path

import pytest

from cli.compiled import ROOT

pytestmark = pytest.mark.slow

LOCK = "native==1\n    # via app\nplain==1 ; sys_platform == 'linux'\n"
OLD_PYTHON = "cp39-cp39-any"
Install = Callable[[], dict[str, str]]


def publish(directory: Path, name: str, version: int, tag: str = "py3-none-any", needs: str = "") -> None:
    info = f"{name}-{version}.dist-info"
    requirement = f"Requires-Dist: {needs}\n" if needs else ""
    with zipfile.ZipFile(directory / f"{name}-{version}-{tag}.whl", "w") as wheel:
        wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{requirement}")
        wheel.writestr(f"{info}/WHEEL", f"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: {tag}\n")
        wheel.writestr(f"{info}/RECORD", "")


@pytest.fixture
def install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Install:
    monkeypatch.syspath_prepend(ROOT / "packaging")
    import install_locked

    site = str(tmp_path / "site")
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", tmp_path.as_uri())
    monkeypatch.setenv("PIP_TARGET", site)
    publish(tmp_path, "plain", 1)
    publish(tmp_path, "plain", 2)
    publish(tmp_path, "native", 1, OLD_PYTHON)
    publish(tmp_path, "native", 3)

    def run() -> dict[str, str]:
        install_locked.install(["native<3", "plain"], LOCK)
        return {package.name: package.version for package in metadata.distributions(path=[site])}

    return run


def test_the_locked_versions_are_installed_if_they_have_wheels(install: Install, tmp_path: Path, capsys) -> None:
    publish(tmp_path, "native", 1)
    publish(tmp_path, "native", 2)
    assert install() == {"native": "1", "plain": "1"}
    assert capsys.readouterr().err == ""


def test_only_the_version_without_a_wheel_is_replaced(install: Install, tmp_path: Path, capsys) -> None:
    publish(tmp_path, "native", 2)
    assert install() == {"native": "2", "plain": "1"}
    (sentence,) = capsys.readouterr().err.splitlines()
    assert sentence.startswith("lictor: native 1 has no wheel for Python 3.")
    assert sentence.endswith("so 2 is installed instead")


def test_other_pins_yield_to_the_replacement(install: Install, tmp_path: Path, capsys) -> None:
    publish(tmp_path, "native", 2, needs="plain>=2")
    assert install() == {"native": "2", "plain": "2"}
    assert "conflict with the lock" in capsys.readouterr().err


def test_no_older_version_and_none_outside_the_range_is_taken(install: Install, tmp_path: Path) -> None:
    publish(tmp_path, "native", 0)
    with pytest.raises(Exception, match="native<3"):
        install()
