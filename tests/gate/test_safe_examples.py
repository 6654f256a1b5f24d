"""The examples in the manual are safe to paste."""

import re
import subprocess
import sys

import pytest

from cli.compiled import ROOT

HAZARDS = {
    "serves the current directory": r"-m http\.server(?!.* -d )",
    "runs an application as root": r"systemd-run(?!.*DynamicUser=yes)",
    "runs a download": r"(curl|wget) [^|\n]*\| *(sudo )?(ba)?sh\b",
    "has a fixed gossip key": r'encrypt"? *[=:] *"[\w+/]{20,}=',
}


@pytest.mark.parametrize("hazard", HAZARDS)
def test_no_example(hazard):
    files = [*ROOT.glob("*.md"), ROOT / "cluster.toml", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/**/*.*")]
    texts = {file: file.read_text(errors="replace") for file in files if file.is_file()}
    assert [file for file, text in texts.items() if re.search(HAZARDS[hazard], text)] == []


def test_a_key_that_is_redirected_to_a_new_file_is_private(tmp_path):
    file = tmp_path / "encrypt.key"
    with file.open("w") as output:
        file.chmod(0o644)
        subprocess.run([sys.executable, "-m", "cli", "keygen"], cwd=ROOT, stdout=output, check=True)
    assert file.stat().st_mode & 0o777 == 0o600
