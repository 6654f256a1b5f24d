"""Each literal name of a query exists, and its function has the literal parameters that it is given."""

from fnmatch import fnmatch

from tests.gate.support_queries import Source, public_signatures
from tests.support.manual import ROOT

FOLDERS = ("node", "raftstate", "benchmarks/control_plane")
HTTP_CLIENT = "node/api/client/"
"""Its methods also take a name and parameters, but those of a URL."""
OTHER_NAMES = {
    "node/config/*": "settings",
    "node/backend/protocol/*": "RPCs",
    "node/multicluster/*/messages.py": "RPCs",
    "node/observability/audit_log/events.py": "RPCs",
    "node/api/http/endpoints/table.py": "modules",
    "node/migration/units/record.py": "a file",
}
"""The files with other names that begin like those of queries."""


def problems_in(texts: dict[str, str]) -> list[str]:
    sources = {path: Source(text) for path, text in texts.items()}
    public = public_signatures(sources.values())
    found = set()
    for path, source in sources.items():
        has_other_names = any(fnmatch(path, pattern) for pattern in OTHER_NAMES)
        for use in source.uses(public, has_other_names=has_other_names):
            found |= {f"{path}:{use.line}: {problem}" for problem in use.problems()}
    return sorted(found)


def test_no_query_or_parameter_is_misspelled() -> None:
    paths = [str(file.relative_to(ROOT)) for folder in FOLDERS for file in (ROOT / folder).rglob("*.py")]
    texts = {path: (ROOT / path).read_text() for path in paths if not path.startswith(HTTP_CLIENT)}
    texts["planted.py"] = 'backend.query("kv.get", {"key": key, "kye": key})'
    assert problems_in(texts) == ["planted.py:1: kv.get has no parameter 'kye'"]


DEFINITIONS = """
def query(name: str, params=None): ...
def read(ctx, request, name: str, params=None): ...
def stale_rows(backend, query: str, kind, **params): ...
"""
NO_QUERY = "there is no query"
NO_PARAMETER = "has no parameter"


MISTAKES = [
    ('backend.query("kv.gte", {"key": key})', NO_QUERY),
    ('backend.query("anything")', NO_QUERY),
    ('backend.query("kv.list" if many else "one", params)', NO_QUERY),
    ('NAME = "kv_get"\ndef f(): backend.query(NAME, params)', NO_QUERY),
    ('LOCKS = {"kv.get", "session.all"}', NO_QUERY),
    ('is_node = name == "catalgo.node"', NO_QUERY),
    ('backend.query("kv.get")', "needs the parameter 'key'"),
    ('read(ctx, request, "catalog.nodes", params={"nod": node})', NO_PARAMETER),
    ('stale_rows(backend, "kv.list", Entry, prefx=prefix)', NO_PARAMETER),
    ('PROBE = ("kv.list", {"prefx": prefix})', NO_PARAMETER),
    ('def f():\n params = {"key": key}\n params["kye"] = key\n backend.query("kv.get", params)', NO_PARAMETER),
    ('def of(key): return {"kye": key}\nbackend.query("kv.get", {**of(key)})', NO_PARAMETER),
    ('def _one(query: str): backend.query(query, {"kye": key})\n_one("kv.get")', NO_PARAMETER),
]
"""Code, and what must be reported about it."""


def test_each_planted_mistake_is_found() -> None:
    for code, problem in MISTAKES:
        assert problem in "\n".join(problems_in({"definitions.py": DEFINITIONS, "planted.py": code})), code
