"""Files given to commands, saved as editors and Windows save them."""

import json
from functools import partial
from pathlib import Path

import pytest

from cli.commands.catalog.services import read_definitions
from cli.commands.connect.proxyfile import read_proxy_file
from cli.errors import UsageError
from cli.terminal.input.files import read_object
from node.config.file import load_config
from node.errors import ConfigErrors

ENCODINGS = ("utf-8-sig", "utf-16")
entry = partial(read_object, what="an entry")


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_each_file_parses_like_a_clean_one(encoding: str, tmp_path: Path) -> None:
    def file(text: str) -> str:
        path = tmp_path / "file"
        path.write_bytes(text.replace("\n", "\r\n").encode(encoding))
        return str(path)

    assert list(load_config(file('[nodes.s]\nrole = "server"\n')).nodes) == ["s"]
    assert read_definitions(file('{"name": "café"}')) == [{"name": "café"}]
    assert entry(file('Kind = "service-defaults"\nName = "web"\n')) == {"Kind": "service-defaults", "Name": "web"}
    assert read_proxy_file(file(json.dumps({"services": [{"name": "web", "port": 80}]})))[0].name == "web"


def test_another_encoding_is_refused_with_its_line(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes('{"name":\n"café"}'.encode("latin-1"))
    for read in (load_config, read_definitions, entry, read_proxy_file):
        with pytest.raises((UsageError, ConfigErrors), match="line 2: byte 0xE9 is not valid UTF-8"):
            read(str(path))
