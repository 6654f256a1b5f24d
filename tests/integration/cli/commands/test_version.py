"""The output of ``lictor version``, and of ``consul version`` when Lictor is invoked as ``consul``."""

import json
import re
import sys

import pytest

from cli.main import main
from node.host.installation import commit
from node.version import CONSUL_VERSION, LICTOR_VERSION


def test_invoked_as_consul_it_prints_the_version_that_programs_expect(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "argv", ["/usr/local/bin/consul"])
    assert main(["version"]) == 0
    first, *others = capsys.readouterr().out.splitlines()
    assert re.fullmatch(r"Consul v\d+\.\d+\.\d+", first)
    assert any("Lictor" in line for line in others)
    assert main(["version", "-format=json"]) == 0
    assert json.loads(capsys.readouterr().out)["Version"] == CONSUL_VERSION


def test_invoked_as_lictor_it_prints_its_own_version(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["-version"]) == 0
    assert capsys.readouterr().out.startswith(f"Lictor v{LICTOR_VERSION}\nRevision: {commit() or 'unknown'}\n")
    assert main(["version", "-format=json"]) == 0
    assert json.loads(capsys.readouterr().out)["Revision"] == commit()
    assert main(["version", "-format", "yaml"]) == 2
    assert "must be pretty or json" in capsys.readouterr().err
