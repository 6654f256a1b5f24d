"""A compiled class can have interpreted subclasses only if it allows them. Plain Python does not check that."""

import importlib
import inspect
import pkgutil
import re
from pathlib import Path

import proxy

ROOT = Path(__file__).resolve().parents[2]
LISTED = re.findall(r"^(proxy/.+)\.py$", (ROOT / "packaging/compiled_modules.txt").read_text(), re.MULTILINE)
COMPILED = {path.replace("/", ".") for path in LISTED}


def allows_subclasses(base: type) -> bool:
    source = (ROOT / f"{base.__module__.replace('.', '/')}.py").read_text()
    return bool(re.search(rf"allow_interpreted_subclasses=True\)\n(@.*\n)*class {base.__name__}\b", source))


def test_every_compiled_base_of_an_interpreted_class_allows_it() -> None:
    names = {module.name for module in pkgutil.walk_packages(proxy.__path__, "proxy.")} - COMPILED
    bases = {
        (base, kind.__name__)
        for name in names
        for _, kind in inspect.getmembers(importlib.import_module(name), inspect.isclass)
        if kind.__module__ == name and not getattr(kind, "_is_protocol", False)
        for base in kind.__bases__
        if base.__module__ in COMPILED and not getattr(base, "_is_protocol", False)
    }
    assert bases
    assert [(base.__name__, name) for base, name in bases if not allows_subclasses(base)] == []
