"""A planted bug replaces code by its name. Only the gate's long simulation would notice that the name has changed."""

import re
from pkgutil import resolve_name

from cli.compiled import ROOT


def test_the_code_that_the_simulations_bugs_replace_exists() -> None:
    source = (ROOT / "tests/simulation/cluster/planted.py").read_text()
    names = re.findall(r'\b_replace\(\s*"([\w.]+)"', source)
    assert names
    for name in names:
        resolve_name(name)
