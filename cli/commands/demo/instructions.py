"""The instructions that ``lictor demo -keep`` prints."""

from collections.abc import Sequence
from pathlib import Path

from cli.commands.demo.stage import BackgroundProcess
from cli.terminal.output import Styled, echo


def print_instructions(
    hosts: tuple[str, str], upstream: str, directory: Path, running: Sequence[BackgroundProcess]
) -> None:
    """Print commands to try, how to stop the demo, and the web UI's URL."""
    host, other = hosts
    cluster = directory / "cluster"
    echo("\nEverything keeps running, except echo-server-2: it was killed in step 7, and is shown as down. Try:")
    echo(f"   export LICTOR_HTTP_ADDR={host}          # client-1; client-2 is {other}")
    echo("   lictor members; lictor intentions list; lictor health echo-server")
    echo(f"   curl http://{upstream}/            # through the client's sidecar")
    echo(f"   lictor cluster status -dir {cluster}")
    echo("To stop it:")
    echo(f"   kill {' '.join(str(item.process.pid) for item in running)}")
    echo(f"   lictor cluster down -remove -dir {cluster} && rm -r {directory}")
    echo(
        "\n"
        "The web UI shows which services call which. echo-guest is denied: see why there, and allow it with a "
        "click."
    )
    echo("  ", Styled(f"http://{host}/ui/", "bold"))
    for item in running:
        item.process.returncode = 0  # they outlive this process on purpose, so suppress Python's warning
