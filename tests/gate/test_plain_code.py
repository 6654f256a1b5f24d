"""One step per line: the rules of CONTRIBUTING.md's "Plain code" that a program can check."""

import ast
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PLAIN = (
    "cli",
    "node",
    "packaging/plugins",
    "proxy/http_client",
    "proxy/redirect",
    "proxy/transparent",
)
"""The packages that follow the rules. Add each new one, and each that you have rewritten."""


def _assigns_several(statement: ast.Assign) -> bool:
    """Unpacking one value is allowed, and so is a swap."""
    if len(statement.targets) > 1:
        return True
    (target,) = statement.targets
    if not (isinstance(target, ast.Tuple) and isinstance(statement.value, ast.Tuple)):
        return False
    return set(map(ast.unparse, target.elts)) != set(map(ast.unparse, statement.value.elts))


def _is_chained(expression: ast.IfExp) -> bool:
    return any(isinstance(part, ast.IfExp) for part in ast.iter_child_nodes(expression))


def violations(source: str) -> list[str]:
    found = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Assign) and _assigns_several(node):
            found.append(f"{node.lineno}: write one assignment per statement")
        if isinstance(node, ast.IfExp) and _is_chained(node):
            found.append(f"{node.lineno}: replace the chained conditional expression with if statements")
    return found


@pytest.mark.parametrize("package", PLAIN)
def test_the_package_has_one_step_per_line(package: str) -> None:
    paths = sorted((ROOT / package).rglob("*.py"))
    assert paths, f"{package} is gone"
    found = [f"{path.relative_to(ROOT)}:{text}" for path in paths for text in violations(path.read_text())]
    assert not found, "\n".join(found)


@pytest.mark.parametrize("source", ["a, b = 1, 2", "a = b = 0", "f(a if b else c if d else e)"])
def test_dense_code_is_found(source: str) -> None:
    assert violations(source)


@pytest.mark.parametrize("source", ["a, b = b, a", "host, port = address", "a = b if c else d"])
def test_swaps_unpacking_and_single_conditions_are_allowed(source: str) -> None:
    assert not violations(source)
