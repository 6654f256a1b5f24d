"""Reads and writes documents in HCL, YAML and JSON."""

import contextlib
import json
import re
from collections.abc import Iterator, Mapping
from decimal import Decimal
from functools import cache
from pathlib import Path
from typing import Any

lazy import yaml

from cli.commands.apply.yaml_aliases import AliasBudget, TooRepetitive
from cli.errors import UsageError
from cli.terminal.input.files import HCL, JSON, YAML, first_line, parse_text, read_text, source_name
from node.api.desired_state.rows import SECTIONS
from proxy.logs.console import unicode_escaped
from raftstate.model.values.bounds import bounds_problem
from raftstate.user_errors import InvalidFile

SUFFIXES = {".hcl": HCL, ".yaml": YAML, ".yml": YAML, ".json": JSON}
FILE_BYTES_MAX = 512 << 20
"""An export holds the whole key/value store, so it can be far larger than other input."""
_YAML_LINE = re.compile(r"""^(?:---|- |["']?[\w ]+["']?\s*:(?:\s|$))""")
_PLAIN_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_-]*")
_to_json = json.JSONEncoder(ensure_ascii=False).encode


def read_documents(path: str) -> list[dict[str, Any]]:
    """Return the documents of a file, or of stdin for ``-``; YAML may have several. Raises :class:`UsageError`."""
    return parse_documents(read_text(path, FILE_BYTES_MAX), path)


class EmptyFile(InvalidFile):
    """A file has no content, not even a comment: a template or an export may have failed."""


def parse_documents(text: str, path: str) -> list[dict[str, Any]]:
    """Return the documents in the text of a file; see `read_documents`."""
    name = source_name(path)
    detected_format = _detect_format(text)
    if not text.replace("---", "").strip():
        raise EmptyFile(name, f"is empty: it must contain {', '.join(SECTIONS)}")
    kind = SUFFIXES.get(Path(path).suffix.lower()) or detected_format
    documents: list[Any] = []
    if detected_format != kind:
        with contextlib.suppress(UsageError):  # the content may not match the file extension
            documents = parse_as(text, detected_format, name)
    if not documents or not all(isinstance(document, dict) for document in documents):
        documents = parse_as(text, kind, name)
    if not all(isinstance(document, dict) for document in documents):
        raise InvalidFile(name, f"must contain an object: {', '.join(SECTIONS)}")
    return documents


def parse_as(text: str, kind: str, name: str) -> list[Any]:
    """Return the documents in a text of a known format. Raises :class:`InvalidFile`."""
    return _yaml_documents(text, name) if kind == YAML else [parse_text(text, kind, name)]


def _detect_format(text: str) -> str:
    first = first_line(text)
    if first.startswith("{"):
        return JSON
    if _YAML_LINE.match(first):
        return YAML
    return HCL


def _yaml_documents(text: str, name: str) -> list[Any]:
    try:
        documents = [document for document in yaml.load_all(text, _loader()) if document is not None]
    except TooRepetitive as error:
        raise InvalidFile(name, f"cannot be read: {error}") from None
    except (yaml.YAMLError, ValueError, RecursionError) as error:
        raise InvalidFile(name, f"is not YAML: {' '.join(str(error).split())}") from None
    if problem := next(filter(None, map(bounds_problem, documents)), ""):
        raise InvalidFile(name, f"cannot be read: {problem}")
    return documents


@cache
def _loader() -> Any:
    """Return a YAML 1.2 core schema loader, in which ``no`` and ``12:30`` are strings. It rejects duplicate keys."""

    class Loader(yaml.SafeLoader):  # type: ignore[misc]  # the package has no types
        yaml_implicit_resolvers: dict[str, Any] = {}

        def __init__(self, text: str) -> None:
            super().__init__(text)
            self._aliases = AliasBudget(len(text))

        def get_event(self) -> Any:
            event = super().get_event()
            if isinstance(event, yaml.AliasEvent) and event.anchor in self.anchors:
                self._aliases.spend(self.anchors[event.anchor])
            return event

        def construct_mapping(self, node: Any, deep: bool = False) -> Any:
            seen = set()
            for key, _ in node.value:
                if key.tag != "tag:yaml.org,2002:str":
                    continue
                if key.value in seen:
                    raise yaml.constructor.ConstructorError(
                        None, None, f"{key.value!r} is given twice", key.start_mark
                    )
                seen.add(key.value)
            return super().construct_mapping(node, deep)

    for tag, pattern, first in (
        ("bool", "true|True|TRUE|false|False|FALSE", "tTfF"),
        ("int", "[-+]?(?:0|[1-9][0-9]*)", "-+0123456789"),
        ("float", r"[-+]?[0-9]+\.[0-9]*", "-+0123456789"),
        ("null", "~|null|Null|NULL|", ("~", "n", "N", "")),
        ("merge", "<<", "<"),
    ):
        Loader.add_implicit_resolver(f"tag:yaml.org,2002:{tag}", re.compile(f"^(?:{pattern})$"), [*first])
    return Loader


def write_document(document: Mapping[str, Any], kind: str) -> str:
    """Return a document's text. Its control characters are escaped, so it can be printed as it is."""
    return unicode_escaped(_serialize(document, kind))


def _has_control_chars(text: str) -> bool:
    """Whether a string has to be in double quotes, the only form that has escapes."""
    return unicode_escaped(text) != text


def _serialize(document: Mapping[str, Any], kind: str) -> str:
    if kind == JSON:
        return json.dumps(document, indent=2, ensure_ascii=False) + "\n"
    if kind == HCL:
        return "\n".join(_hcl_sections(document)) or "# Nothing to export.\n"

    class Dumper(yaml.SafeDumper):  # type: ignore[misc]
        def ignore_aliases(self, data: Any) -> bool:
            return True

        def increase_indent(self, flow: bool = False, indentless: bool = False) -> None:
            super().increase_indent(flow, False)

    def text(dumper: Any, value: str) -> Any:
        if _has_control_chars(value):
            style = '"'
        elif "\n" in value:
            style = "|"
        else:
            style = None
        return dumper.represent_scalar("tag:yaml.org,2002:str", value, style=style)

    def number(dumper: Any, value: float) -> Any:
        return dumper.represent_scalar("tag:yaml.org,2002:float", _decimal(value))

    Dumper.add_representer(str, text)
    Dumper.add_representer(float, number)
    return str(yaml.dump(document, Dumper=Dumper, sort_keys=False, allow_unicode=True, width=110))


def _decimal(number: float) -> str:
    """Format a number without an exponent, which the YAML reader and older HCL readers do not accept."""
    text = format(Decimal(repr(number)), "f")
    return text if "." in text else f"{text}.0"


def _hcl_sections(document: Mapping[str, Any]) -> Iterator[str]:
    for section, content in document.items():
        if isinstance(content, Mapping):
            yield f"{section} {_hcl(content, '')}\n"
        else:
            for row in content:
                yield f"{section} {_hcl(row, '')}\n"


def _hcl(value: Any, indent: str) -> str:
    if isinstance(value, str) and not value.endswith("\n"):
        return _to_json(value)
    inner = indent + "  "
    if isinstance(value, Mapping):
        names = [name if _PLAIN_NAME.fullmatch(name) else _to_json(name) for name in value]
        lines = (
            f"{inner}{name} = {_hcl(element, inner)}\n" for name, element in zip(names, value.values(), strict=True)
        )
        return f"{{\n{''.join(lines)}{indent}}}" if value else "{}"
    if isinstance(value, list | tuple):
        # Strings in lists are always quoted, because no comma may follow a heredoc's end marker.
        items = [_to_json(element) if isinstance(element, str) else _hcl(element, inner) for element in value]
        if not any(isinstance(element, Mapping) for element in value):
            return f"[{', '.join(items)}]"
        return "[\n" + "".join(f"{inner}{item},\n" for item in items) + f"{indent}]"
    if isinstance(value, float):
        return _decimal(value)
    if isinstance(value, str) and not _has_control_chars(value):
        delimiter = next(
            delimiter for delimiter in ("EOT", *(f"EOT{n}" for n in range(len(value)))) if delimiter not in value
        )
        return f"<<{delimiter}\n{value}{delimiter}"
    return _to_json(value)
