"""Finds the commands that remedies name, in a remedy's text and in the source code."""

import ast
import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from cli.command_table import TOP_LEVEL_COMMANDS, load

ROOT = Path(__file__).resolve().parents[3]
SOURCES = (
    "node/observability/diagnosis/catalog/*.py",
    "node/observability/diagnosis/rules/*.py",
    "node/observability/diagnosis/instances.py",
    "node/observability/diagnosis/routing.py",
    "raftstate/entries/certificate_status.py",
)
_COMMAND = re.compile(r"\blictor ([a-z].*?)(?=[;,`]|: |$)")
_QUOTED = re.compile(r"shlex\.(quote|join)\(.*\)")


class Advice(NamedTuple):
    """A command that a function, a code or a shared template names."""

    function: str
    """``module.name``"""
    command: str
    """Without its arguments."""


def commands_in(remedy: str) -> list[list[str]]:
    """Return the words of each command in a remedy."""
    return [shlex.split(text) for text in _COMMAND.findall(remedy)]


def command_name(words: list[str]) -> str:
    """Return the name of the command that these words run. Raises KeyError if there is none."""
    known = load(words[0]) if words[0] in TOP_LEVEL_COMMANDS else {}
    for length in (3, 2, 1):
        if (name := " ".join(words[:length])) in known:
            return name
    raise KeyError(f"lictor {' '.join(words)} is not a command")


def advice_in_source() -> set[Advice]:
    """Return every command that the diagnostics name."""
    paths = [path for pattern in SOURCES for path in ROOT.glob(pattern)]
    return {advice for path in paths for advice in advice_in(ast.parse(path.read_text()), path.stem)}


def advice_in(node: ast.AST, module: str, function: str = "") -> Iterator[Advice]:
    """Yield the commands in the strings below a node, except in docstrings."""
    text = ""
    match node:
        case ast.Expr(value=ast.Constant()):
            return
        case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
            function = name
        case ast.Assign(targets=[ast.Name(id=name)]) if not function:
            function = name
        case ast.Constant(value=str(value)):
            text = value
        case ast.Tuple(elts=[ast.Constant(value="lictor"), *_] as items):
            text = " ".join(str(item.value) for item in items if isinstance(item, ast.Constant))
    for words in _COMMAND.findall(text):
        yield Advice(f"{module}.{function}", command_name(words.split()))
    for child in ast.iter_child_nodes(node):
        yield from advice_in(child, module, function)


def unquoted_in(tree: ast.AST) -> Iterator[str]:
    """Yield the values that f-strings and templates insert into a command without shell quoting."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield from (
                name for command in _COMMAND.findall(node.value) for name in re.findall(r"\{(\w+)\}", command)
            )
        text = ""
        for part in node.values if isinstance(node, ast.JoinedStr) else ():
            if isinstance(part, ast.FormattedValue):
                text += "x"
                is_argument = any(match.end() == len(text) for match in _COMMAND.finditer(text))
                if is_argument and not _QUOTED.fullmatch(ast.unparse(part.value)):
                    yield ast.unparse(part.value)
            elif isinstance(part, ast.Constant):
                text += str(part.value)
