"""Reads the commands of the manual's pages."""

import re
from textwrap import dedent
from typing import NamedTuple

from cli.compiled import ROOT

INSTALLATION = "getting-started/installation.md"
BLOCK = re.compile(
    r"^## (?P<title>[^\n]+)$|^ *```sh\n *# on (?P<where>[^\n]+)\n(?P<script>.*?)^ *```$", re.MULTILINE | re.DOTALL
)


class Step(NamedTuple):
    """Commands of a page, the hosts on which they are typed, and the section's title."""

    title: str
    where: str
    script: str


def steps(page: str) -> list[Step]:
    """Return the commands of a page in order."""
    title = ""
    found = []
    for block in BLOCK.finditer((ROOT / "docs" / page).read_text()):
        title = block["title"] or title
        if block["script"]:
            found.append(Step(title, block["where"], dedent(block["script"])))
    assert found, f"{page} has no commands"
    return found
