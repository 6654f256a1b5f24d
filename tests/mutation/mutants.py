"""Small changes to the functions of a source file: Cosmic Ray's operators, and the removal of a statement."""

import ast
import copy
from collections.abc import Container, Iterator
from pathlib import Path
from typing import NamedTuple

from cosmic_ray.ast import ast_nodes, get_ast
from cosmic_ray.operators.provider import OperatorProvider

from tests.mutation.cores import ROOT

COMPARISONS = "Eq_NotEq NotEq_Eq Lt_LtE Lt_GtE LtE_Lt LtE_Gt Gt_GtE Gt_LtE GtE_Gt GtE_Lt Is_IsNot IsNot_Is"
ARITHMETIC = "Add_Sub Sub_Add Mul_Div Div_Mul FloorDiv_Mul"
OPERATORS = (
    *(f"ReplaceComparisonOperator_{pair}" for pair in COMPARISONS.split()),
    *(f"ReplaceBinaryOperator_{pair}" for pair in ARITHMETIC.split()),
    "ReplaceUnaryOperator_Delete_Not",
    "ReplaceAndWithOr",
    "ReplaceOrWithAnd",
    "ReplaceTrueWithFalse",
    "ReplaceFalseWithTrue",
    "ReplaceBreakWithContinue",
    "ReplaceContinueWithBreak",
    "NumberReplacer",
)
"""Those that resemble real mistakes. Most of the others, such as ``<<`` for ``+``, only raise a TypeError."""


class Mutant(NamedTuple):
    """A replacement for some lines of a file."""

    path: Path
    function: str
    statement_line: int
    line: int
    old: str
    new: str

    @property
    def name(self) -> str:
        """Identifies it, even after other lines of the file have changed."""
        change = f"{' '.join(self.old.split())}  ->  {' '.join(self.new.split())}"
        return f"{self.path.relative_to(ROOT)} {self.function}: {change}"

    def source(self) -> str:
        """Return the changed file, in which every line keeps its number."""
        lines = self.path.read_text().split("\n")
        count = self.old.count("\n") + 1
        padding = "\n" * (count - 1 - self.new.count("\n"))
        lines[self.line - 1 : self.line - 1 + count] = [self.new + padding]
        return "\n".join(lines)


def mutants_of(path: Path, numbers: Container[int]) -> list[Mutant]:
    """Return the mutants of a file's lines with these numbers, in their order."""
    source = path.read_text()
    lines = source.split("\n")
    statements = {line: place for line, place in _statements_by_line(source) if line in numbers}
    if not statements:
        return []
    mutants = []
    for line, new in _replacements(source, statements):
        function, statement = statements.get(line, ("", None))
        if statement is not None and not _is_exempt(statement):
            mutants.append(Mutant(path, function, statement.lineno, line, lines[line - 1], new))
    for line, (function, statement) in statements.items():
        if line == statement.lineno and _is_removable(statement):
            old = "\n".join(lines[line - 1 : statement.end_lineno])
            mutants.append(Mutant(path, function, line, line, old, " " * statement.col_offset + "pass"))
    return sorted(mutants)


def _statements_by_line(source: str) -> Iterator[tuple[int, tuple[str, ast.stmt]]]:
    """Yield each line of a function's body with the statements that contain it, the innermost last."""
    for function in ast.walk(ast.parse(source)):
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            for node in (node for part in function.body for node in ast.walk(part) if isinstance(node, ast.stmt)):
                for line in range(node.lineno, (node.end_lineno or node.lineno) + 1):
                    yield line, (function.name, node)


def _replacements(source: str, numbers: Container[int]) -> Iterator[tuple[int, str]]:
    """Yield the number and the new text of each line that an operator changes."""
    operators = [OperatorProvider()[name]() for name in OPERATORS]
    lines = source.split("\n")
    for node in ast_nodes(get_ast(source)):
        if not any(line in numbers for line in range(node.start_pos[0], node.end_pos[0] + 1)):
            continue
        for operator in operators:
            for index, ((line, _), _) in enumerate(operator.mutation_positions(node)):
                changed = operator.mutate(copy.deepcopy(node, {id(node.parent): node.parent}), index)
                (first, start), (last, end) = node.start_pos, node.end_pos
                text = lines[first - 1][:start] + changed.get_code().lstrip() + lines[last - 1][end:]
                if text.count("\n") == last - first and not node.get_first_leaf().prefix.strip():
                    yield line, text.split("\n")[line - first]


def _is_exempt(statement: ast.stmt) -> bool:
    """The wording of messages is not tested."""
    return isinstance(statement, ast.Raise | ast.Assert) or _is_logging(statement)


def _is_logging(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.Expr) and ast.unparse(statement).startswith("log.")


def _is_removable(statement: ast.stmt) -> bool:
    """Whether it only has a side effect. Without a local variable's assignment, any test would fail."""
    match statement:
        case ast.Expr(value=value):
            return not (isinstance(value, ast.Constant) or _is_logging(statement))
        case ast.Assign(targets=targets):
            return any(isinstance(node, ast.Attribute | ast.Subscript) for node in ast.walk(targets[0]))
        case _:
            return isinstance(statement, ast.AugAssign | ast.Delete | ast.Raise)
