"""The rules for a systemd unit's cgroup can be loaded only by that unit, which loads them again at each restart."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from cli.commands.connect import redirect
from cli.main import main


@pytest.mark.parametrize(
    ("app", "own", "is_loaded"),
    [
        ("system.slice/web.service", "user.slice/session-1.scope", False),
        ("system.slice/web.service/worker", "system.slice/other.service", False),
        ("system.slice/job.scope", "", False),
        ("system.slice/web.service", "system.slice/web.service", True),
        ("system.slice/web.service/worker", "system.slice/web.service/.control", True),
        ("web.slice", "user.slice/session-1.scope", True),
    ],
)
def test_only_a_unit_itself_loads_the_rules_for_its_cgroup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, app: str, own: str, is_loaded: bool
) -> None:
    (tmp_path / app).mkdir(parents=True)
    (tmp_path / "cgroup.controllers").touch()
    (tmp_path / "own").write_text(f"1:cpu:/\n0::/{own}\n")
    install = Mock(return_value=[])
    monkeypatch.setattr(redirect, "CGROUP_ROOT", tmp_path)
    monkeypatch.setattr(redirect, "OWN_CGROUP", tmp_path / "own")
    monkeypatch.setattr(redirect.installed, "install", install)
    code = main(["connect", "redirect-traffic", "-proxy-inbound-port", "21000", "-app-cgroup", app])
    assert (code == 0, install.called) == (is_loaded, is_loaded)
