"""Output for programs is valid in every locale, and a name in another encoding than UTF-8 is not written."""

import io
import json
import locale
import re
from contextlib import redirect_stdout

import pytest
import yaml

from cli.commands.apply.formats import JSON, write_document
from cli.errors import NoAgent, UsageError
from cli.main import run
from cli.terminal.output import print_document, print_json
from node.api.client.client import ApiClient

VALUE = {"Name": "Zoë 😀 \x9b"}


@pytest.mark.parametrize("encoding", ["ascii", "latin-1", "utf-8"])
@pytest.mark.parametrize("kind", ["", JSON, "yaml"])
def test_a_parser_reads_what_was_printed(encoding: str, kind: str) -> None:
    written = io.BytesIO()
    with redirect_stdout(io.TextIOWrapper(written, encoding, "backslashreplace", write_through=True)) as stdout:
        print_document(write_document(VALUE, kind), is_json=kind == JSON) if kind else print_json(VALUE)
    assert (yaml.safe_load if kind == "yaml" else json.loads)(written.getvalue().decode()) == VALUE
    assert ("ë".encode() in written.getvalue()) == (stdout.encoding == "utf-8" or kind == "yaml")


LATIN_1 = "grüße".encode("latin-1").decode(errors="surrogateescape")


def run_without_agent(line: str, name: str) -> None:
    command, _, rest = line.partition(" -- ")
    run([*command.split(), "-http-addr=unix://no-agent", "-wait=0s", *rest.replace("NAME", name).split()])


@pytest.mark.parametrize(
    "line",
    [
        "kv put -- NAME value",
        "event -- -name NAME",
        "session create -- -name NAME",
        "lock -- NAME true",
        "intentions create -- NAME db",
    ],
)
def test_a_name_that_is_not_utf8_is_not_written(line: str) -> None:
    with pytest.raises(UsageError, match=re.escape(f"UTF-8. The locale is {locale.setlocale(locale.LC_CTYPE)}:")):
        run_without_agent(line, LATIN_1)
    with pytest.raises(NoAgent):
        run_without_agent(line, "grüße👍")


@pytest.mark.parametrize(
    "line", ["kv put -- key NAME", "kv get -- NAME", "kv delete -- NAME", "maint -- -enable -reason NAME"]
)
def test_values_and_stored_keys_need_not_be_utf8(line: str) -> None:
    with pytest.raises(NoAgent):
        run_without_agent(line, LATIN_1)


def test_the_history_of_a_key_that_is_not_utf8_can_be_purged() -> None:
    with pytest.raises(NoAgent):
        ApiClient("unix://no-agent", wait_s=0).history.purge({"object": f"key/{LATIN_1}"})
