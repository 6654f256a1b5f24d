"""Lazy imports and deferred annotations have traps that neither ruff nor mypy sees."""

import ast
import inspect
import re
from collections.abc import Iterator
from typing import NamedTuple

import pytest

from cli.compiled import PACKAGES, ROOT
from pytest_lictor import plugin


class Source(NamedTuple):
    lazy_names: set[str]
    classes: list[ast.ClassDef]

    @classmethod
    def of(cls, text: str) -> Source:
        tree = ast.parse(text)
        imports = [node for node in tree.body if isinstance(node, ast.Import | ast.ImportFrom) and node.is_lazy]
        names = {alias.asname or alias.name.partition(".")[0] for node in imports for alias in node.names}
        return cls(names, list(_classes_in(tree.body)))


def _classes_in(body: list[ast.stmt]) -> Iterator[ast.ClassDef]:
    for node in body:
        if isinstance(node, ast.ClassDef):
            yield node
        yield from _classes_in(getattr(node, "body", []))


def _names_in_field_annotations(kind: ast.ClassDef) -> set[str]:
    """A base class or a decorator, such as ``Struct`` or ``dataclass``, may evaluate them."""
    if not (kind.bases or kind.decorator_list):
        return set()
    annotations = [node.annotation for node in kind.body if isinstance(node, ast.AnnAssign)]
    return {node.id for annotation in annotations for node in ast.walk(annotation) if isinstance(node, ast.Name)}


def _members(kind: ast.ClassDef) -> Iterator[str]:
    """Yield the names in a class's namespace. With slots, that includes the fields without a default."""
    if "TypedDict" in map(ast.unparse, kind.bases):
        return
    for node in kind.body:
        match node:
            case (
                ast.AnnAssign(target=ast.Name(id=name)) | ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name)
            ):
                yield name


def loaded_by_fields(source: Source) -> set[str]:
    return {name for kind in source.classes for name in _names_in_field_annotations(kind) & source.lazy_names}


def hidden_by_members(source: Source) -> set[str]:
    return {
        f"{kind.name}.{name}"
        for kind in source.classes
        for name in _names_in_field_annotations(kind).intersection(_members(kind))
    }


@pytest.fixture(scope="module")
def sources() -> dict[str, Source]:
    files = (file for package in PACKAGES for file in (ROOT / package).rglob("*.py"))
    return {str(file.relative_to(ROOT)): Source.of(file.read_text()) for file in files}


def test_the_checks_find_the_traps() -> None:
    source = Source.of(
        "lazy from a import B, C\nclass D(Struct):\n    files: Annotated[B, files]\n    def f(c: C): ..."
    )
    assert loaded_by_fields(source) == {"B"}
    assert hidden_by_members(source) == {"D.files"}


@pytest.mark.parametrize(
    ("start", "why"),
    [("lazy ", "mypyc would import it at once"), ("@override", "mypyc would not see that a coroutine is overridden")],
)
def test_a_compiled_module_has_only_what_mypyc_understands(start: str, why: str) -> None:
    listed = (ROOT / "packaging/compiled_modules.txt").read_text().splitlines()
    texts = {file: (ROOT / file).read_text() for file in listed if file.endswith(".py")}
    assert texts
    assert not [file for file, text in texts.items() if re.search(rf"^ *{start}", text, re.MULTILINE)], why


@pytest.mark.slow
def test_no_annotation_of_a_field_loads_a_lazy_import(sources: dict[str, Source]) -> None:
    found = {file: names for file, source in sources.items() if (names := loaded_by_fields(source))}
    assert not found, "defining the class loads these: import them under TYPE_CHECKING"


@pytest.mark.slow
def test_no_annotation_of_a_field_finds_a_member_of_its_class(sources: dict[str, Source]) -> None:
    found = {file: names for file, source in sources.items() if (names := hidden_by_members(source))}
    assert not found, "the annotation gets the member instead of the module's name: rename one of them"


def test_an_older_pytest_finds_nothing_to_evaluate_in_the_plugin() -> None:
    """It calls `inspect.signature`, which fails on a name that only mypy or a newer pytest has."""
    for function in (plugin.pytest_terminal_summary, inspect.unwrap(plugin.mesh)):
        assert all(isinstance(item, str) for item in inspect.get_annotations(function).values())
