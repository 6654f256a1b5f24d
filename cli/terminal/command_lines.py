"""Rewrites the user's command line for another node. Pure."""

import shlex
from collections.abc import Sequence


def on_node(command: str, arguments: Sequence[str], node: str, *, is_address: bool) -> str:
    """Return the line to run, without any secret of ``-token``. ``is_address``: whether ``-http-addr NODE`` works."""
    words = ["lictor", *command.split(), *(("-http-addr", node) if is_address else ())]
    remaining = iter(arguments)
    for word in remaining:
        flag, has_value, _ = word.partition("=")
        if word == "--":
            words += [word, *remaining]
        elif flag in ("-http-addr", "--http-addr", "-token", "--token"):
            if not has_value:
                next(remaining, "")
            if flag.endswith("token"):
                words += ["-token", "TOKEN"]
        else:
            words.append(word)
    return f"Run: {shlex.join(words)}" if is_address else f"Run on {node}: {shlex.join(words)}"
