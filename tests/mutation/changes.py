"""The source lines that have changed since a commit."""

import re
import subprocess
from pathlib import Path

from cli.compiled import PACKAGES, ROOT

NEW, MOVED = "\x1b[32m+", "\x1b[34m+"
"""How an added line starts. Git marks moved lines only with a color."""
_GIT_DIFF = (
    *("git", "-c", "color.diff.new=green", "-c", "color.diff.newMoved=blue", "diff", "--color=always"),
    *("--color-moved=blocks", "--color-moved-ws=allow-indentation-change", "--ws-error-highlight=none"),
    *("--unified=0", "--inter-hunk-context=0", "--no-ext-diff", "--no-prefix"),
)
_COLOR = re.compile(r"\x1b\[[\d;]*m")


def changed_lines(commit: str, root: Path = ROOT) -> dict[Path, set[int]]:
    """Return the numbers of each Python file's new lines, without the moved ones. Raises CalledProcessError."""
    command = [*_GIT_DIFF, commit, "--", *(f"{package}/*.py" for package in PACKAGES)]
    diff = subprocess.run(command, cwd=root, stdout=subprocess.PIPE, text=True, check=True).stdout
    changed: dict[Path, set[int]] = {}
    path = root
    number = 0
    for line in diff.split("\n"):
        text = _COLOR.sub("", line)
        if line.startswith(NEW):
            changed.setdefault(path, set()).add(number)
        if line.startswith((NEW, MOVED)):
            number += 1
        elif text.startswith("+++ "):
            path = root / text.removeprefix("+++ ")
        elif hunk := re.match(r"@@ \S+ \+(\d+)", text):
            number = int(hunk[1])
    return changed
