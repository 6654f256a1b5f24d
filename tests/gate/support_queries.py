"""Finds the literal names and parameters of queries in source code, and compares them with the queries' functions.

A function *takes a query* if it has a parameter ``query: str``, or ``name: str`` followed by ``params``. What it is
given is followed through variables, conditional expressions and the functions of the same file. Elsewhere, as in a
table or a comparison, a text counts as a query's name if it begins like one or is close to one.
"""

import ast
import difflib
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import cache
from typing import NamedTuple

from node.backend.interface import READ_MODES
from raftstate.state.dependencies import DEPENDS_ON
from raftstate.state.families import find_query, queries
from raftstate.state.peer_queries import PEER_QUERIES

Function = ast.FunctionDef | ast.AsyncFunctionDef
COMMON_NAMES = {"get", "read", "rows", "start"}
"""Functions for other purposes have these names too, so only a text that looks like a query counts."""
PARAMETERS = {name: dict.fromkeys(query.params, True) for name, query in PEER_QUERIES.items()}
"""By the name of a query: its parameters, each with whether it is required."""
PARAMETERS |= {name: find_query(name)[1] for name in queries()}
PREFIXES = tuple({name.partition(".")[0] + "." for name in PARAMETERS})
DOTTED = re.compile(r"\w+\.\w+")


class Signature(NamedTuple):
    """How a function takes a query."""

    position: int
    """Of the query's name among a call's arguments."""
    arguments: tuple[str, ...]
    """The names of its positional parameters. One may be ``params``."""
    has_keyword_params: bool
    """Whether it has ``**params``."""


class Use(NamedTuple):
    """A literal name of a query, with the literal parameters that it is given."""

    line: int
    name: str
    params: frozenset[str] = frozenset()
    is_complete: bool = False
    """Whether it certainly gets no other parameters."""

    def problems(self) -> Iterator[str]:
        if self.name not in PARAMETERS:
            yield f"there is no query {self.name!r}"
            return
        parameters = PARAMETERS[self.name]
        for unknown in sorted(self.params - parameters.keys() - {DEPENDS_ON}):
            yield f"{self.name} has no parameter {unknown!r}"
        for parameter, is_required in parameters.items():
            if is_required and self.is_complete and parameter not in self.params:
                yield f"{self.name} needs the parameter {parameter!r}"


class Source:
    """One file."""

    def __init__(self, text: str) -> None:
        self._tree = ast.parse(text)
        self._parents = {child: node for node in ast.walk(self._tree) for child in ast.iter_child_nodes(node)}
        self._calls = [node for node in self._parents if isinstance(node, ast.Call)]
        self._functions = [node for node in self._parents if isinstance(node, Function)]
        self.signatures = {
            (self._callable_name(function), signature)
            for function in self._functions
            if (signature := _signature_of(function))
        }

    def uses(self, public: dict[str, set[Signature]], *, has_other_names: bool = False) -> Iterator[Use]:
        """``public`` is the result of `public_signatures`. With ``has_other_names``, looks alone do not count."""
        defined = {function.name for function in self._functions}
        for call in self._calls:
            callee = _callee(call)
            own = {signature for name, signature in self.signatures if name == callee}
            if callee not in defined:
                callee = callee.removeprefix("_")  # an attribute may hold a public function
            for signature in own or public.get(callee, ()):
                for use in self._uses_in_call(call, signature):
                    is_certain = callee not in COMMON_NAMES and use.name not in READ_MODES
                    if is_certain or (not has_other_names and _looks_like_query(use.name)):
                        yield use
        for node in self._parents:
            if _is_text(node) and not has_other_names and _looks_like_query(node.value):
                yield Use(node.lineno, node.value)
            elif isinstance(node, ast.Tuple):
                yield from self._uses_in_tuple(node)

    def _uses_in_call(self, call: ast.Call, signature: Signature) -> Iterator[Use]:
        if len(call.args) <= signature.position:
            return
        name = call.args[signature.position]
        keywords = {keyword.arg: keyword.value for keyword in call.keywords}
        if signature.has_keyword_params:
            keys = [key and ast.Constant(key) for key in keywords if key not in signature.arguments]
            yield from self._pair(name, ast.Dict(keys, [keywords[key and key.value] for key in keys]))
        elif "params" in signature.arguments:
            given = dict(zip(signature.arguments, call.args, strict=False)) | keywords
            yield from self._pair(name, given.get("params", ast.Dict([], [])))
        else:
            yield from self._pair(name, None)

    def _uses_in_tuple(self, node: ast.Tuple) -> Iterator[Use]:
        """A name that is followed by a dictionary, as in ``("kv.get", {"key": key})``."""
        for name, params in zip(node.elts, node.elts[1:], strict=False):
            if _is_text(name) and isinstance(params, ast.Dict | ast.Name) and _looks_like_query(name.value):
                yield from self._pair(name, params)

    def _pair(self, name: ast.expr, params: ast.expr | None) -> Iterator[Use]:
        keys = frozenset(self._keys(params)) if params else frozenset()
        is_complete = isinstance(params, ast.Dict) and all(map(_is_text, params.keys))
        names = {one.value for one in self._values(name, follows_arguments=is_complete) if _is_text(one)}
        for text in names:
            # Parameters that are added under a condition may be meant for only one of the possible queries.
            of_others = {key for other in names - {text} for key in PARAMETERS.get(other, ())}
            yield Use(name.lineno, text, keys if is_complete else keys - of_others, is_complete)

    def _keys(self, mapping: ast.expr) -> Iterator[str]:
        for value in self._values(mapping):
            if isinstance(value, ast.Dict):
                for key, item in zip(value.keys, value.values, strict=True):
                    if key is None:
                        yield from self._keys(item)
                    elif _is_text(key):
                        yield key.value

    def _values(self, node: ast.expr, *, follows_arguments: bool = False, depth: int = 5) -> Iterator[ast.expr]:
        """Yield the expressions from which a value may come. ``mapping[key] = value`` counts as a dictionary."""
        origins = list(self._origins(node, follows_arguments)) if depth else []
        if not origins:
            yield node
        for origin in origins:
            yield from self._values(origin, follows_arguments=follows_arguments, depth=depth - 1)

    def _origins(self, node: ast.expr, follows_arguments: bool) -> Iterator[ast.expr]:
        match node:
            case ast.IfExp(body=one, orelse=other) | ast.BinOp(left=one, op=ast.BitOr(), right=other):
                yield from (one, other)
            case ast.Call():
                for function in self._functions:
                    if function.name == _callee(node) and _is_local(node):
                        returns = (item for item in ast.walk(function) if isinstance(item, ast.Return))
                        yield from (item.value for item in returns if item.value)
            case ast.Name(id=variable):
                function = self._function_of(node)
                yield from _assigned(variable, ast.walk(function) if function else ())
                yield from _assigned(variable, self._tree.body)
                if function and follows_arguments:
                    yield from self._arguments(function, variable)

    def _arguments(self, function: Function, parameter: str) -> Iterator[ast.expr]:
        """Yield what this file passes to a function as one parameter."""
        names = _positional(function)
        if parameter in names:
            position = names.index(parameter)
            for call in self._calls:
                if _callee(call) == function.name and _is_local(call):
                    yield from call.args[position : position + 1]

    def _function_of(self, node: ast.AST) -> Function | None:
        while node is not None and not isinstance(node, Function):
            node = self._parents.get(node)
        return node

    def _callable_name(self, function: Function) -> str:
        return self._parents[function].name if function.name == "__init__" else function.name


def public_signatures(sources: Iterable[Source]) -> dict[str, set[Signature]]:
    """Return the functions that take a query, and that any file may call."""
    found = defaultdict(set)
    for source in sources:
        for name, signature in source.signatures:
            if not name.startswith("_"):
                found[name].add(signature)
    return found


@cache
def _looks_like_query(text: str) -> bool:
    if not DOTTED.fullmatch(text):
        return False
    return text.startswith(PREFIXES) or bool(difflib.get_close_matches(text, PARAMETERS, cutoff=0.8))


def _signature_of(function: Function) -> Signature | None:
    names = _positional(function)
    texts = {one.arg for one in function.args.args if getattr(one.annotation, "id", "") == "str"}
    for position, name in enumerate(names):
        has_mapping = names[position + 1 : position + 2] == ["params"]
        if name in texts and (name == "query" or (name == "name" and has_mapping)):
            return Signature(position, tuple(names), getattr(function.args.kwarg, "arg", "") == "params")
    return None


def _assigned(variable: str, nodes: Iterable[ast.AST]) -> Iterator[ast.expr]:
    for node in nodes:
        match node:
            case (
                ast.Assign(targets=[ast.Name(id=target)], value=value)
                | ast.AnnAssign(target=ast.Name(id=target), value=value)
                | ast.AugAssign(target=ast.Name(id=target), value=value)
            ) if target == variable and value:
                yield value
            case ast.Assign(targets=[ast.Subscript(value=ast.Name(id=target), slice=key)]) if target == variable:
                yield ast.Dict([key], [node.value])


def _positional(function: Function) -> list[str]:
    return [one.arg for one in function.args.args if one.arg != "self"]


def _callee(call: ast.Call) -> str:
    return getattr(call.func, "attr", None) or getattr(call.func, "id", "")


def _is_local(call: ast.Call) -> bool:
    """Whether it calls a plain function, or a method of ``self``."""
    return isinstance(call.func, ast.Name) or getattr(getattr(call.func, "value", None), "id", "") == "self"


def _is_text(node: object) -> bool:
    return isinstance(node, ast.Constant) and isinstance(node.value, str)
