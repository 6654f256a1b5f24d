"""The instructions that ``lictor demo -keep`` prints."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from cli.demo.stage import BackgroundProcess
from cli.output import Styled, say


def print_instructions(
    hosts: tuple[str, str], upstream: str, directory: Path, running: Sequence[BackgroundProcess]
) -> None:
    """Print commands to try, how to stop the demo, and the web UI's URL."""
    host, other = hosts
    cluster = directory / "cluster"
    say("\nEverything keeps running. Try:")
    say(f"   export LICTOR_HTTP_ADDR={host}          # client-1; client-2 is {other}")
    say("   lictor members; lictor intentions list; lictor health echo-server")
    say(f"   curl http://{upstream}/            # through the client's sidecar")
    say(f"   lictor cluster status -dir {cluster}")
    say("To stop it:")
    say(f"   kill {' '.join(str(item.process.pid) for item in running)}")
    say(f"   lictor cluster down -remove -dir {cluster} && rm -r {directory}")
    say(
        "\n"
        "The web UI shows which services call which. echo-guest is denied: see why there, and allow it with a "
        "click."
    )
    say("  ", Styled(f"http://{host}/ui/", "bold"))
    for item in running:
        item.process.returncode = 0  # they outlive this process on purpose, so suppress Python's warning
