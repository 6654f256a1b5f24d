"""Which edits of ``retry_join`` count as a change."""

import pytest

from node.processes.startup.moved_host import digests_of


@pytest.mark.parametrize(
    ("before", "after", "is_same"),
    [
        (["a", "b"], ["b", "a", "a"], True),
        (["10.0.0.1"], ["10.0.0.1:8301"], True),
        (["consul.example"], ["Consul.Example.:8301"], True),
        (["fd00::1"], ["[FD00:0::1]:8301"], True),
        (["10.0.0.1"], ["10.0.0.1:9301"], False),
        (["10.0.0.1"], ["10.0.0.2"], False),
        (["provider=aws tag_key=env tag_value=a"], ["provider=aws tag_key=env tag_value=A"], False),
    ],
)
def test_only_other_addresses_change_the_digest(before, after, is_same):
    assert (digests_of("", before, 8301) == digests_of("", after, 8301)) == is_same
