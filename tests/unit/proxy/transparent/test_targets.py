"""A sidecar attaches only to the container or process that was named."""

import errno
import os
import subprocess
from pathlib import Path

import pytest

from cli.errors import UserFacingError
from proxy.transparent import targets

ID = "db0123456789" + "f" * 52


def engines(monkeypatch: pytest.MonkeyPatch, **outputs: str) -> None:
    """Make each engine respond with one container, whatever it is asked for."""
    monkeypatch.setattr("shutil.which", outputs.get)
    monkeypatch.setattr(
        subprocess, "run", lambda words, **_: subprocess.CompletedProcess(words, 0, outputs[words[0]], "")
    )


@pytest.mark.parametrize(("engine", "name"), [("podman", "web"), ("docker", "/web")])
def test_a_name_is_not_the_start_of_an_id(monkeypatch: pytest.MonkeyPatch, engine: str, name: str) -> None:
    engines(monkeypatch, **{engine: f"{ID} 0 {name}\n"})
    for reference in ("web", "/web", ID, ID[:12]):
        assert targets.Container(reference).open() is None  # found, but not running
    with pytest.raises(UserFacingError, match=r"cannot find container db .*ID of web"):
        targets.Container("db").open()


def test_an_id_in_one_engine_does_not_hide_a_name_in_the_other(monkeypatch: pytest.MonkeyPatch) -> None:
    engines(monkeypatch, podman=f"{ID} {os.getpid()} web\n", docker=f"{'a' * 64} 0 /db\n")
    assert targets.Container("db").open() is None


def test_a_reused_process_id_is_not_followed(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(targets, "_unless_ours", lambda namespace, name: namespace)
    (link := tmp_path / "netns").symlink_to(f"/proc/{os.getpid()}/ns/net")
    target = targets.NamespacePath(str(link))
    for _ in range(2):
        os.close(target.open())
    monkeypatch.setattr(targets, "_start_time", lambda pid: -1)
    with pytest.raises(UserFacingError, match="another process has its ID"):
        target.open()


@pytest.mark.parametrize("code", [errno.ENOSYS, errno.EPERM])
def test_a_missing_system_call_is_not_a_stopped_container(monkeypatch: pytest.MonkeyPatch, code: int) -> None:
    def fail(pid: int) -> int:
        raise OSError(code, os.strerror(code))

    engines(monkeypatch, podman=f"{ID} {os.getpid()} web\n")
    monkeypatch.setattr(os, "pidfd_open", fail, raising=False)
    with pytest.raises(UserFacingError, match=r"Linux 5\.3 or later"):
        targets.Container("web").open()
