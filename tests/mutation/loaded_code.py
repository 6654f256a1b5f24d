"""Replaces the code of loaded functions, so that every reference to them leads to the new code."""

import ast
import builtins
import gc
import inspect
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path
from types import CodeType, FunctionType

_CACHE = type(cache(len))


class LoadedCode:
    """The functions that some source files have defined so far."""

    def __init__(self, paths: Iterable[Path]) -> None:
        gc.unfreeze()
        objects = gc.get_objects()
        self._functions: dict[str, list[FunctionType]] = {str(path): [] for path in paths}
        for function in objects:
            if type(function) is FunctionType and function.__code__.co_filename in self._functions:
                self._functions[function.__code__.co_filename].append(function)
        self._caches = [o for o in objects if type(o) is _CACHE and type(o.__wrapped__) is FunctionType]
        gc.freeze()

    def caches_of(self, functions: set[tuple[Path, str]]) -> list:
        """Return the memoizing wrappers of these functions, each given by its file and name."""
        return [o for o in self._caches if (Path(o.__wrapped__.__code__.co_filename), o.__name__) in functions]

    def replace(self, path: Path, source: str | ast.Module) -> None:
        """Give a file's functions the code of this source, in which each must start on the same line."""
        module = compile(source, str(path), "exec")
        codes = {_place(code): code for code in _codes_in(module) if code.co_name != "<lambda>"}
        for function in self._functions[str(path)]:
            old = function.__code__
            new = codes.get(_place(old), old)
            if not new.co_freevars:  # a method loses its only free variable with its call of super()
                new = new.replace(co_freevars=old.co_freevars)
            if new.co_freevars == old.co_freevars:
                set_by_decorator = old.co_flags & inspect.CO_ITERABLE_COROUTINE
                function.__code__ = new.replace(co_flags=new.co_flags | set_by_decorator)

    def add_probes(self, statements: Sequence[tuple[Path, int]]) -> set[int]:
        """Return a set that gets the index of each statement that runs. A tracer would slow down all other code."""
        indexes: dict[Path, dict[int, int]] = {}
        for index, (path, line) in enumerate(statements):
            indexes.setdefault(path, {})[line] = index
        reached = builtins.__reached__ = set()
        for path, by_line in indexes.items():
            self.replace(path, _Probes(by_line).visit(ast.parse(path.read_text())))
        return reached


class _Probes(ast.NodeTransformer):
    """Inserts a probe before the statements that start on some lines."""

    def __init__(self, indexes: Mapping[int, int]) -> None:
        self._indexes = indexes

    def visit(self, node: ast.AST) -> ast.AST | list[ast.AST]:
        if isinstance(node, ast.expr):
            return node
        self.generic_visit(node)
        if not isinstance(node, ast.stmt) or node.lineno not in self._indexes:
            return node
        probe = ast.parse(f"__reached__.add({self._indexes[node.lineno]})").body[0]
        return [ast.increment_lineno(probe, node.lineno - 1), node]


def _place(code: CodeType) -> tuple[str, int]:
    return code.co_qualname, code.co_firstlineno


def _codes_in(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _codes_in(constant)
