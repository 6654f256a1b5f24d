"""The user's arguments for Envoy replace Lictor's defaults, because Envoy rejects a repeated option."""

import pytest

from node.processes.sidecar.envoy_run import command_line, has_short_drain


@pytest.mark.parametrize(
    ("arguments", "replaced"),
    [
        ([], []),
        (["-l", "info"], ["--log-level"]),
        (["--log-level debug"], ["--log-level"]),
        (["--base-id", "3", "--drain-time-s", "30"], ["--use-dynamic-base-id", "--drain-time-s"]),
    ],
)
def test_an_argument_replaces_the_default(arguments: list[str], replaced: list[str]) -> None:
    words = command_line("bootstrap", "admin", arguments)
    own = words[: len(words) - len(arguments)]
    assert words == [*own, *arguments]
    options = [word for word in command_line("bootstrap", "admin", []) if word.startswith("--")]
    assert [option for option in options if option not in own] == replaced
    assert len(options) == 6


@pytest.mark.parametrize(
    ("arguments", "is_short"),
    [
        ([], True),
        (["--base-id", "3", "--drain-time-s", "0"], True),
        (["--drain-time-s 1"], True),
        (["--drain-time-s", "2"], False),
        (["--drain-time-s 30"], False),
    ],
)
def test_only_a_short_drain_time_is_announced(arguments: list[str], is_short: bool) -> None:
    assert has_short_drain(arguments) == is_short
