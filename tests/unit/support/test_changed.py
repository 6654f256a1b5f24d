"""Which tests ``python -m tests.changed`` chooses."""

from pathlib import Path

import pytest

from tests.changed import related_tests

SOURCES = {
    Path("tests/e2e/test_lookups.py"): "from node.dns.cache import Cache",
    Path("tests/e2e/test_other.py"): "from node.dns.cache_keys import key\nfrom node.dns import old_cache",
    Path("tests/gate/test_docs.py"): "",
    Path("tests/unit/cli/commands/test_kv.py"): "",
    Path("tests/unit/node/dns/test_answers.py"): "",
    Path("tests/unit/node/dns/test_cache.py"): "",
    Path("tests/unit/node/dns/test_server.py"): "from node.dns import (\n    answers,\n    cache,\n)",
    Path("tests/unit/proxy/test_cache.py"): "from tests.support import ports",
}


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ("node/dns/cache.py", "dns/test_cache dns/test_server e2e/test_lookups dns/test_answers"),
        ("cli/commands/kv/command.py", "commands/test_kv"),
        ("tests/support/ports.py", "proxy/test_cache"),
        ("README.md tests/e2e/test_other.py", "e2e/test_other gate/test_docs"),
        ("LICENSE", ""),
    ],
)
def test_the_closest_tests_come_first(changed: str, expected: str) -> None:
    related = related_tests([Path(name) for name in changed.split()], SOURCES)
    assert [f"{test.parent.name}/{test.stem}" for test in related] == expected.split()
