"""The user's arguments for Envoy replace Lictor's defaults, because Envoy rejects a repeated option."""

import pytest

from node.processes.sidecar.envoy_run import command_line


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
