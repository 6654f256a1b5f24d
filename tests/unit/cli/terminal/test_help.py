"""The help of a command."""

import re

from cli.main import main


def test_the_help_lists_every_spelling_of_a_flag(capsys):
    assert main(["cluster", "logs", "-help"]) == 0
    text = capsys.readouterr().out
    assert re.search(r"^  -f +same as -follow$", text, re.MULTILINE)
    assert re.search(r"^  -n N +same as -lines$", text, re.MULTILINE)
