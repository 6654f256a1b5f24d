"""The module paths that installed units, plugins and the running processes of the previous release name."""

import ast
import pkgutil
from importlib.util import find_spec
from pathlib import Path

import pytest

# Most end-to-end tests run `python -m cli`.
RUN_WITH_DASH_M = (
    "cli.sidecar.reload",
    "node.host.reload",
    "node.migration.worker",
    "proxy.transparent.keeper",
    "proxy.workers.worker",
)
IMPORTED = (
    "cli.main:main",
    "cli.redirect.cni:main",
    "pytest_lictor.plugin:pytest_configure",
)


@pytest.mark.parametrize("module", RUN_WITH_DASH_M)
def test_the_module_can_be_run(module: str) -> None:
    spec = find_spec(module)
    assert spec is not None
    source = Path(str(spec.origin)).with_name(f"{module.rpartition('.')[2]}.py")  # beside a compiled extension
    conditions = [ast.unparse(one.test) for one in ast.parse(source.read_text()).body if isinstance(one, ast.If)]
    assert "__name__ == '__main__'" in conditions
    assert callable(pkgutil.resolve_name(f"{module}:main"))


@pytest.mark.parametrize("name", IMPORTED)
def test_the_name_can_be_imported(name: str) -> None:
    assert callable(pkgutil.resolve_name(name))
