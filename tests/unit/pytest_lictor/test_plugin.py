"""What every pytest run loads."""

import runpy

import pytest

from pytest_lictor import plugin


def test_it_loads_without_the_features_of_recent_versions(monkeypatch):
    monkeypatch.delattr(pytest, "StashKey")  # pytest 7.0
    monkeypatch.delattr(pytest, "hookimpl")  # its wrapper=True needs pluggy 1.1
    assert "start_mesh" in runpy.run_path(plugin.__file__)
