"""When an agent reloads changed configuration files."""

import signal
import threading
from pathlib import Path

import pytest

from cli.commands.agent.auto_reload import ChangeDetector, auto_reload, certificate_files, fingerprint, signal_reload
from node.config.consul.agent import Definitions
from tests.support.promises import PATIENCE_S


def test_a_change_is_read_once_after_it_is_complete(tmp_path: Path) -> None:
    file = tmp_path / "a.hcl"
    file.write_text("")
    changes = ChangeDetector(fingerprint([file]))
    assert not changes.due(fingerprint([file]))
    file.write_text("server")
    assert not changes.due(fingerprint([file])), "it may still be written"
    file.write_text("server = true")
    assert not changes.due(fingerprint([file]))
    assert changes.due(fingerprint([file]))
    assert changes.due(fingerprint([file])), "until it was read"
    changes.done()
    assert not changes.due(fingerprint([file]))
    file.unlink()
    assert not changes.due(fingerprint([file]))
    assert changes.due(fingerprint([file]))


def test_a_missing_certificate_hides_no_other_change(tmp_path: Path) -> None:
    definitions = Definitions(certificate_files=(str(tmp_path / "missing.pem"), str(tmp_path)))
    before = fingerprint(certificate_files(definitions))
    (tmp_path / "another-ca.pem").write_text("")
    assert fingerprint(certificate_files(definitions)) != before


def test_no_signal_is_sent_to_a_process_that_it_would_kill() -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    try:
        assert not signal_reload()
    finally:
        signal.signal(signal.SIGHUP, before)


def test_a_new_file_reloads_the_agent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cli.commands.agent.auto_reload.POLL_INTERVAL_S", 0.01)
    asked = threading.Event()
    before = signal.signal(signal.SIGHUP, lambda *_: asked.set())
    try:
        with auto_reload(tmp_path.iterdir, enabled=True):
            (tmp_path / "new.hcl").write_text('node_name = "a"')
            assert asked.wait(PATIENCE_S)
    finally:
        signal.signal(signal.SIGHUP, before)
