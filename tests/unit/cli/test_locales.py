"""Output for programs is valid in every locale."""

from __future__ import annotations

import io
import json
from contextlib import redirect_stdout

import pytest
import yaml

from cli.commands.apply.formats import JSON, write_document
from cli.terminal.output import print_document, print_json

VALUE = {"Name": "Zoë 😀 \x9b"}


@pytest.mark.parametrize("encoding", ["ascii", "latin-1", "utf-8"])
@pytest.mark.parametrize("kind", ["", JSON, "yaml"])
def test_a_parser_reads_what_was_printed(encoding: str, kind: str) -> None:
    written = io.BytesIO()
    with redirect_stdout(io.TextIOWrapper(written, encoding, "backslashreplace", write_through=True)) as stdout:
        print_document(write_document(VALUE, kind), is_json=kind == JSON) if kind else print_json(VALUE)
    assert (yaml.safe_load if kind == "yaml" else json.loads)(written.getvalue().decode()) == VALUE
    assert ("ë".encode() in written.getvalue()) == (stdout.encoding == "utf-8" or kind == "yaml")
