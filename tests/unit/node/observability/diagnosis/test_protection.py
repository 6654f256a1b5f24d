"""Backups and keys that derive from ``encrypt`` are reported, but never make a mesh unhealthy."""

import pytest

from tests.support.diagnosis.evidence import diagnose

NOW, HOUR_S = 1e9, 3600.0


def report(
    age_s: float | None = None,
    interval_s: float = 0,
    *,
    encrypt: bool = False,
    step: str = "",
    failure: object = None,
) -> list[str]:
    backup = None if age_s is None else {"Time": NOW - age_s, "IntervalSeconds": interval_s, "Encrypted": True}
    protection = {"RecoveryKey": "", "LastBackup": backup, "UsesEncrypt": encrypt, "SecureStep": step}
    diagnosis = diagnose(now=NOW, protection=protection | {"FailedUpload": failure})
    assert diagnosis.is_healthy
    return [*diagnosis.notes, *(problem.code for problem in diagnosis.problems)]


def test_a_backup_is_overdue_only_if_it_has_a_schedule() -> None:
    assert report() == []
    assert report(1.5 * HOUR_S, HOUR_S) == ["the last backup succeeded 90 min ago"]
    assert report(3 * HOUR_S) == ["the last backup succeeded 3 h ago"]
    assert report(3 * HOUR_S, HOUR_S) == ["backup-overdue"]


@pytest.mark.parametrize(("step", "words"), [("", "lictor secure -dry-run"), ("node-ca", "being replaced")])
def test_secure_is_advised_until_it_is_done(step: str, words: str) -> None:
    (note,) = report(encrypt=True, step=step)
    assert words in note
    assert report(encrypt=True, step="done") == []


def test_a_failed_upload_is_reported_until_a_backup_succeeds() -> None:
    failure = {"Time": NOW - HOUR_S, "Node": "s1"}
    assert report(failure=failure) == ["backup-upload-failed"]
    assert "backup-upload-failed" in report(2 * HOUR_S, failure=failure)
    assert "backup-upload-failed" not in report(60, failure=failure)
