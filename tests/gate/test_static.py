"""Style, types, import rules between packages, and the bans that keep the core pure, each with its reason."""

import ast
import functools
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ("raftstate", "proxy", "node", "cli")
BIN = Path(sys.executable).parent
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())

PURE = (
    "raftstate/model",
    "raftstate/state",
    "raftstate/acl",
    "raftstate/entries",
    "raftstate/raft/messages.py",
    "raftstate/storage/journal_format.py",
    "raftstate/storage/snapshot_format.py",
    "raftstate/raft/config.py",
    "raftstate/raft/progress.py",
    "proxy/authz",
    "proxy/clusters/balancer.py",
    "proxy/matching",
    "proxy/clusters/hashing.py",
    "proxy/router/routes.py",
    "proxy/router/request_hash.py",
    "proxy/mux/core.py",
    "proxy/mux/flow.py",
    "proxy/mux/frames.py",
    "proxy/http/h1/head.py",
    "proxy/http/h1/parser.py",
    "node/security/ca/policy.py",
    "node/backend/selection/upstreams.py",
)
"""Given the same input they give the same output on every node and in every simulation: no I/O, clock or chance."""
IMPURE = {"asyncio", "time", "random", "os", "socket", "ssl", "threading", "subprocess", "secrets"}


def _run(*command: str) -> None:
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{' '.join(command)}\n{done.stdout}\n{done.stderr}"


def _tool(name: str) -> str:
    return str(BIN / name)


def _sources(*places: str) -> Iterator[Path]:
    for place in places:
        path = ROOT / place
        yield from sorted(path.rglob("*.py")) if path.is_dir() else [path]


@functools.cache
def _imports(path: Path) -> frozenset[str]:
    """Return the modules that a file imports, types-only imports left out: they do not run."""
    return frozenset(_imports_below(ast.parse(path.read_text())))


def _imports_below(node: ast.AST) -> Iterator[str]:
    match node:
        case ast.expr() | ast.If(test=ast.Name(id="TYPE_CHECKING")):
            return
        case ast.Import(names=aliases):
            yield from (alias.name for alias in aliases)
        case ast.ImportFrom(module=str(module)):
            yield module
        case _:
            for child in ast.iter_child_nodes(node):
                yield from _imports_below(child)


@pytest.fixture(scope="module")
def parsed() -> None:
    """Parse the source, which takes seconds. As a fixture, this counts for the tier of every test that needs it."""
    for path in _sources(*PACKAGES):
        _imports(path)


def test_ruff_check() -> None:
    _run(_tool("ruff"), "check", "--no-cache", ".")


def test_ruff_format() -> None:
    _run(_tool("ruff"), "format", "--no-cache", "--check", ".")


def test_types_are_strict() -> None:
    _run(_tool("mypy"))


def test_import_rules_between_packages() -> None:
    _run(_tool("lint-imports"), "--no-cache")


def test_pure_modules_import_no_io_clock_or_randomness(parsed: None) -> None:
    for path in _sources(*PURE):
        assert path.exists(), f"{path} is listed as pure and is gone"
        roots = {name.partition(".")[0] for name in _imports(path)}
        assert not roots & IMPURE, f"{path.relative_to(ROOT)} imports {sorted(roots & IMPURE)}; hand it in instead"
        # An id made from a digest is pure, one made of chance is not.
        assert not re.search(r"\buuid[14]\(", path.read_text()), f"{path.relative_to(ROOT)} makes a random id"


def test_pysyncobj_is_imported_in_one_place(parsed: None) -> None:
    """Only the adapter knows it: everything else must survive its replacement."""
    for path in _sources(*PACKAGES):
        if any(name.partition(".")[0] == "pysyncobj" for name in _imports(path)):
            assert path.parent in (ROOT / "raftstate/raft", ROOT / "raftstate/replica"), path.relative_to(ROOT)


def test_production_does_not_import_tests(parsed: None) -> None:
    for path in _sources(*PACKAGES):
        assert "tests" not in {name.partition(".")[0] for name in _imports(path)}, path


def test_the_pytest_plugin_imports_only_pytest_and_the_standard_library() -> None:
    """The tested project may have its own ``cli``, ``node`` or ``proxy``."""
    for path in _sources("packaging/plugins"):
        roots = {name.partition(".")[0] for name in _imports(path)}
        on_demand = {"hpack"} if path.name == "http2.py" else set()  # loaded by the first gRPC connection
        assert roots <= {*sys.stdlib_module_names, "pytest", "pytest_lictor", *on_demand}, path


def test_nothing_catches_only_the_errors_of_commands() -> None:
    """`CliError` does not include the API client's errors, which such a handler would miss."""
    handler = re.compile(r"(except |suppress\(|raises\().*\bCliError\b")
    for path in _sources("cli", "tests", "benchmarks"):
        assert not handler.search(path.read_text()), f"{path.relative_to(ROOT)}: catch UserFacingError instead"


LOCAL_HTTP_CLIENTS = (
    "cli/local/chaos",
    "cli/commands/demo/apps",
    "node/api/client",
    "node/processes/kubernetes/sync/catalog_api.py",
    "node/processes/sidecar/envoy_run.py",
)
"""They call only a Lictor agent or a local proxy."""


def test_requests_to_other_systems_use_the_one_http_client() -> None:
    opens_client = re.compile(r"\b(ClientSession|HTTPS?Connection|urlopen)\(")
    for path in set(_sources(*PACKAGES)) - set(_sources("proxy/http_client", *LOCAL_HTTP_CLIENTS)):
        assert not opens_client.search(path.read_text()), f"{path.relative_to(ROOT)}: use proxy.http_client"


def test_nothing_unpickles(parsed: None) -> None:
    """A pickle runs what its writer likes; nothing that came over the wire or from disk may be one."""
    for path in _sources(*PACKAGES):
        roots = {name.partition(".")[0] for name in _imports(path)}
        assert not roots & {"pickle", "marshal", "shelve", "dill"}, path


def _tracked() -> list[Path]:
    listed = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, check=False)
    if listed.returncode:
        pytest.fail("the tests run in a git checkout: git ls-files failed")
    names = [name for name in listed.stdout.decode().split("\0") if name]
    return [ROOT / name for name in names if (ROOT / name).is_file()]


MARKERS = ("TO" + "DO", "FIX" + "ME", "XX" + "X")
FOREIGN = re.compile(
    r"(?<![\w.*}])/(?:" + "|".join(("wo" + "rk", "ro" + "ot", "ho" + "me/[a-z]+", "Us" + r"ers/\w+")) + r")/"
)


UNFINISHED = re.compile(rf"\b(?:{'|'.join(MARKERS)})\b")


def test_no_file_has_local_paths_or_unfinished_work() -> None:
    for path in _tracked():
        try:
            text = path.read_text()
        except UnicodeDecodeError:
            continue  # a picture or the like
        assert not FOREIGN.search(text), f"{path} names a directory of somebody's machine"
        assert not UNFINISHED.search(text), f"{path} is unfinished"


def test_the_lock_file_has_only_version_pins() -> None:
    for line in (ROOT / "requirements.lock").read_text().splitlines():
        assert "://" not in line, f"{line}: the lock must work with any index"
        assert not line.startswith("-"), line


def _declared(*extras: str) -> list[str]:
    project = PYPROJECT["project"]
    return project["dependencies"] + [line for extra in extras for line in project["optional-dependencies"][extra]]


def test_the_lock_file_covers_all_declared_dependencies() -> None:
    locked = dict(re.findall(r"(?m)^(\S+)==(\S+)", (ROOT / "requirements.lock").read_text()))
    build = PYPROJECT["build-system"]["requires"]
    wanted = [*_declared("envoy", "test", "test-all", "docs"), *build, *PYPROJECT["dependency-groups"]["tools"]]
    for requirement in map(Requirement, wanted):
        version = locked.get(canonicalize_name(requirement.name))
        assert version, f"{requirement} is not locked: run packaging/lock"
        assert version in requirement.specifier, f"{requirement} is locked at {version}: run packaging/lock"
    newest = re.findall(r"Python :: (3\.\d+)", str(PYPROJECT["project"]["classifiers"]))[-1]
    for name in {Requirement(line).name for line in build}:
        assert f"{name}=={locked[name]}; python_version <= '{newest}'" in build, "run packaging/lock"


def test_every_imported_package_is_declared_and_public(parsed: None) -> None:
    declared = {canonicalize_name(Requirement(line).name) for line in _declared("envoy")}
    providers = packages_distributions()
    for path in _sources(*PACKAGES):
        for root in {name.partition(".")[0] for name in _imports(path)} - {*PACKAGES, "__future__"}:
            assert not root.startswith("_") or path == ROOT / "proxy/identity/openssl.py", f"{path} imports {root}"
            if root not in sys.stdlib_module_names:
                assert declared & set(map(canonicalize_name, providers[root])), f"declare {root} for {path}"
