"""Widens the conditions of a restriction to the aliases of its requests (:mod:`proxy.matching.path_aliases`). Pure.

A regex gets its letters in either case, and the endings of aliases. What it says about those keeps its meaning:

- ``[A-Z]``, ``[^a-z]`` and the letters after ``(?-i)`` still tell cases apart. With ``(?i)``, the expression
  ``.*[A-Z].*`` would match every path.
- A final ``[^.]*`` still matches no suffix, and ``.*[^/]`` no trailing slash.
- ``.*/`` still needs its slash, and ``/users/[^/]+/.*`` does not match ``/users/42``.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import lru_cache

from msgspec.structs import replace

from raftstate.model.proxy.path_patterns import escaped
from raftstate.model.proxy.plan import Match
from raftstate.model.values.regex import compile_regex

GATEWAY_EXCEPTION = "to exempt a spelling, add an exact match for its path and method to the less specific rule"
NESTING_MAX = 20
"""A group that is nested more deeply gets the endings only as a whole."""

_SUFFIX = r"\.[^/.]+/?"
_NO_ENDING = ("",)
_SLASH = ("/?",)
_SLASH_OR_SUFFIX = ("/?", _SUFFIX)
_BELOW_OR_SUFFIX = ("", "/.*", _SUFFIX)

_QUOTED = re.compile(r"\\Q(.*?)(?:\\E|\Z)", re.DOTALL)
_ESCAPE = r"\\[pPx]\{[^}]*\}|\\x..|\\[pP].|\\[0-7]{1,3}|\\."
_NAMED_CLASS = r"\[:\^?[a-z]+:\]"
_CLASS = rf"\[\^?\]?(?:{_NAMED_CLASS}|\\.|[^\]\\])*+\]"
_FLAGS = re.compile(r"\(\?([a-zA-Z]*)(?:-([a-zA-Z]*))?[:)]")
_QUANTIFIER = re.compile(r"(?:[*+?]|\{[0-9]+(?:,[0-9]*)?\})\??")
_PIECE = re.compile(
    rf"\\Q.*?(?:\\E|\Z)|{_ESCAPE}|{_CLASS}|\(\?P?<\w+>|\(\?[a-zA-Z-]*[:)]|{_QUANTIFIER.pattern}|.", re.DOTALL
)
_CLASS_ITEM = re.compile(rf"{_NAMED_CLASS}|(?:{_ESCAPE}|.)(?:-(?:{_ESCAPE}|.))?", re.DOTALL)
_SMALL_LETTERS = re.compile(r"[a-z](?:-[a-z])?")
_LITERAL = re.compile(r"[^.^$]|\\[^a-zA-Z]", re.DOTALL)
_ENDS = ("$", r"\z")
_STARTS = ("^", r"\A")
_NOT_SLASH = ("[^/]", r"[^\/]")
_ANY_REST = (".*", ".*?", "(.*)", "(.*?)", "(.*)?", "(?:.*)")


@dataclass
class _Item:
    """A character, a class or a group, with its quantifier."""

    written: str
    """For a group, its opening."""
    text: str
    """All of it but the quantifier, with letters in either case."""
    quantifier: str = ""
    branches: list[list[_Item]] = field(default_factory=list)
    """The alternatives of a group."""


def with_head(methods: Iterable[str]) -> frozenset[str]:
    """Return the methods that a restriction of these covers, in upper case."""
    names = frozenset(method.upper() for method in methods)
    return names | {"HEAD"} if "GET" in names else names


def with_aliases(match: Match) -> Match:
    """Return a match for the same requests and their aliases. It is meant for comparing rules."""
    methods = tuple(sorted(with_head(match.methods)))
    if not (match.path_exact or match.path_regex) and match.path_prefix in ("", "/"):
        return replace(match, methods=methods)
    regex = plain_alias_regex(match.path_regex or regex_of_literal(match.path_exact, match.path_prefix))
    return replace(match, path_exact="", path_prefix="", path_regex=regex, methods=methods)


def alias_regex(regex: str) -> str:
    """Return a regex for the paths that a valid one matches, and for their aliases."""
    return _joined(list(_alternatives(regex)))


def plain_alias_regex(regex: str) -> str:
    """Like `alias_regex`, but longer, because it adds no group. It is meant for comparing expressions."""
    return "|".join(body + ending for body, endings in _alternatives(regex) for ending in endings)


def regex_of_literal(exact: str, prefix: str) -> str:
    """Return the regex for a decoded path, or else for a decoded prefix."""
    return escaped(exact) if exact else escaped(prefix) + ".*"


@lru_cache(maxsize=4096)
def _alternatives(regex: str) -> tuple[tuple[str, tuple[str, ...]], ...]:
    return tuple(_with_endings(branch, [], 0) for branch in _parsed(regex))


def _joined(alternatives: list[tuple[str, tuple[str, ...]]]) -> str:
    if len(alternatives) > 1 and len({endings for _, endings in alternatives}) == 1:
        bodies = "|".join(body for body, _ in alternatives)
        return f"(?:{bodies}){_one_of(alternatives[0][1])}"
    return "|".join(body + _one_of(endings) for body, endings in alternatives)


def _one_of(endings: tuple[str, ...]) -> str:
    return endings[0] if len(endings) == 1 else f"(?:{'|'.join(endings)})"


def _with_endings(items: list[_Item], before: list[_Item], depth: int) -> tuple[str, tuple[str, ...]]:
    """Return the text of a final sequence, and the endings that may follow. ``before``: what precedes its group."""
    items = list(items)
    while items and items[-1].written in _ENDS:
        items.pop()
    context = [item for item in (*before, *items) if not _is_empty(item)]
    if not context or [item.written for item in context] == [r"\*"]:  # the target of OPTIONS *
        return _text(items), _NO_ENDING
    last = context[-1]
    is_own = bool(items) and items[-1] is last
    is_in_directory = is_own and _follows_directory(items, context)
    if is_own and last.text + last.quantifier in _ANY_REST:
        if is_in_directory:
            return _text(items[:-2]), _BELOW_OR_SUFFIX
        return _text(items), _NO_ENDING
    if is_own and last.branches and last.quantifier in ("", "?") and depth < NESTING_MAX:
        branches = [*last.branches, []] if last.quantifier else last.branches
        inner = _joined([_with_endings(branch, context[:-1], depth + 1) for branch in branches])
        if is_in_directory and _may_be_empty(last):
            suffixes = () if _excludes_dots(last) else (_SUFFIX,)
            return _text(items[:-2]), ("", *suffixes, f"/{last.written}{inner})")
        return f"{_text(items[:-1])}{last.written}{inner})", _NO_ENDING
    if _is_slash(last) and last.quantifier in ("", "?"):
        if not is_own or not context[1:] or _has_any_depth(context[:-1]):
            return _text(items), _NO_ENDING
        has_no_suffix = bool(last.quantifier) and _excludes_dots(context[-2])
        return _text(items[:-1]), _SLASH if has_no_suffix else _SLASH_OR_SUFFIX
    if _decides_slash(context):
        return _text(items), _NO_ENDING
    endings = _SLASH if _excludes_dots(last) else _SLASH_OR_SUFFIX
    if is_own and last.quantifier in ("*", "*?") and not last.branches and context[1:] and _is_slash(context[-2]):
        names = tuple(f"{last.text}+{ending}" for ending in endings)  # /.env has no suffix
        if is_in_directory:
            return _text(items[:-2]), (*endings, *(f"/{name}" for name in names))
        return _text(items[:-1]), ("", *names)
    if is_in_directory and _may_be_empty(last):
        return _text(items[:-2]), (*endings, *(_text(items[-2:]) + ending for ending in endings))
    return _text(items), endings


def _follows_directory(items: list[_Item], context: list[_Item]) -> bool:
    """Whether the last item follows a literal name and its slash, like the end of ``/admin/.*``."""
    if len(context) < 3 or len(items) < 2 or items[-2] is not context[-2]:
        return False
    return _is_slash(items[-2]) and not items[-2].quantifier and _ends_literally(context[-3])


def _may_be_empty(item: _Item) -> bool:
    return compile_regex(item.text + item.quantifier).fullmatch("") is not None


def _is_empty(item: _Item) -> bool:
    return item.written in _STARTS or (item.written.startswith("(?") and not item.branches)


def _is_slash(item: _Item) -> bool:
    return item.written in ("/", r"\/", "[/]")


def _last_atoms(item: _Item) -> list[_Item]:
    """Return the characters and classes with which an item can end."""
    atoms = []
    pending = [item]
    while pending:
        item = pending.pop()
        pending += [branch[-1] for branch in item.branches if branch]
        if not item.branches:
            atoms.append(item)
    return atoms


def _matches(atom: _Item, character: str) -> bool:
    return compile_regex(atom.written).fullmatch(character) is not None


def _spans_segments(item: _Item) -> bool:
    """Whether an item ends with a run of characters that may be slashes, like ``.*``."""
    if item.branches and item.quantifier in ("*", "+") and compile_regex(item.text).fullmatch("/a.b"):
        return True
    return any(atom.quantifier and _matches(atom, "/") for atom in _last_atoms(item))


def _has_any_depth(items: list[_Item]) -> bool:
    """Whether a sequence ends with any number of arbitrary segments, like ``.*`` or ``.*/[^/]+``."""
    others = [item for item in items if not _is_slash(item) and item.written not in _NOT_SLASH]
    return bool(others) and _spans_segments(others[-1])


def _decides_slash(items: list[_Item]) -> bool:
    """Whether a sequence forbids a trailing slash, like ``.*[^/]``, or repeats it, like ``/([^/]+/)*``."""
    last = items[-1]
    if not items[1:]:
        return False
    if last.written in _NOT_SLASH and not last.quantifier:
        return _spans_segments(items[-2])
    is_repeated = last.quantifier == "+" or (last.quantifier == "*" and _is_slash(items[-2]))
    return is_repeated and all(_is_slash(atom) and atom.quantifier in ("", "+") for atom in _last_atoms(last))


def _excludes_dots(item: _Item) -> bool:
    """Whether an item tells names with a suffix from those without, like ``[^.]*``."""
    return all(atom.written.startswith("[^") and not _matches(atom, ".") for atom in _last_atoms(item))


def _ends_literally(item: _Item) -> bool:
    return all(_LITERAL.fullmatch(atom.written) and not _is_slash(atom) for atom in _last_atoms(item))


def _text(items: list[_Item]) -> str:
    """Return the text of a sequence. A path may end at a ``$`` within it, so the endings may come before that."""
    endings = _one_of(_SLASH_OR_SUFFIX)
    return "".join(
        (endings if item.written in _ENDS and not item.quantifier else "") + item.text + item.quantifier
        for item in items
    )


def _parsed(regex: str) -> list[list[_Item]]:
    """Return the alternatives of a valid expression."""
    branches: list[list[_Item]] = [[]]
    folds = True
    enclosing: list[tuple[list[list[_Item]], bool]] = []
    for piece in _pieces(regex):
        if piece == "|":
            branches.append([])
        elif piece == ")" and enclosing:
            inner = branches
            branches, folds = enclosing.pop()
            group = branches[-1][-1]
            group.branches = inner
            group.text += "|".join(map(_text, inner)) + ")"
        elif _QUANTIFIER.fullmatch(piece) and branches[-1]:
            branches[-1][-1].quantifier += piece
        elif piece.startswith("("):
            branches[-1].append(_Item(piece, piece))
            if not piece.endswith(")"):
                enclosing.append((branches, folds))
                branches = [[]]
            if (flags := _FLAGS.fullmatch(piece)) and "i" in piece:
                folds = "i" not in (flags[2] or "")
        else:
            branches[-1].append(_Item(piece, _in_either_case(piece) if folds else piece))
    return branches


def _pieces(regex: str) -> list[str]:
    pieces: list[str] = []
    for piece in _PIECE.findall(regex):
        quoted = _QUOTED.fullmatch(piece)
        pieces += map(escaped, quoted[1]) if quoted else [piece]
    return pieces


def _in_either_case(piece: str) -> str:
    """Widen a letter, or the small letters of a class that is not negated."""
    if len(piece) == 1:
        return f"[{piece.lower()}{piece.upper()}]" if piece.isascii() and piece.isalpha() else piece
    if not piece.startswith("[") or piece.startswith("[^"):
        return piece
    items = _CLASS_ITEM.findall(piece[1:-1])
    return "[" + "".join(item + item.upper() if _SMALL_LETTERS.fullmatch(item) else item for item in items) + "]"
