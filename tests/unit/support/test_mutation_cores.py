"""The cores of mutation testing name files that exist. Nothing else would notice before its next run."""

import pytest

from tests.mutation.cores import CORES, Core, expand


@pytest.mark.parametrize("core", CORES.values(), ids=CORES)
def test_every_pattern_matches(core: Core) -> None:
    assert expand(core.sources)
    assert expand(core.tests)
