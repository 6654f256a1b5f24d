"""Reading text files as editors save them."""

from pathlib import Path

import pytest

from node.host.text_files import NotText, decode_text, read_text

TEXT = 'name = "Zürich"\nport = 80\n'


@pytest.mark.parametrize(
    "encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-le", "utf-32-be"]
)
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_a_file_reads_the_same_in_every_unicode_encoding(encoding: str, line_end: str, tmp_path: Path) -> None:
    path = tmp_path / "cluster.toml"
    path.write_bytes(TEXT.replace("\n", line_end).encode(encoding))
    assert read_text(path) == TEXT


def test_an_empty_file_is_an_empty_string() -> None:
    assert decode_text(b"") == decode_text(b"\xef\xbb\xbf") == ""


@pytest.mark.parametrize("encoding", ["latin-1", "cp1252"])
def test_another_encoding_is_refused_with_the_line(encoding: str) -> None:
    with pytest.raises(NotText, match=r"^line 2: byte 0xFC is not valid UTF-8: save the file as UTF-8$"):
        decode_text(f"[cluster]\n{TEXT}".encode(encoding))
