"""The flags of ``lictor connect`` that put the app in a network namespace."""

from cli.errors import UsageError
from cli.terminal.flags import Args, Flag
lazy from proxy.transparent.settings import NamespaceSettings, parse_pass
lazy from proxy.transparent.targets import ENGINES

FLAGS = (
    Flag("transparent", "run the command after -- in a private network, behind a transparent proxy", switch=True),
    Flag("container", "be the transparent proxy of a Podman or Docker container", "[ENGINE:]NAME"),
    Flag("netns", "be the transparent proxy of a network namespace, such as /run/netns/NAME", "PATH"),
    Flag("pass", "ports of the host's loopback that the app may reach, such as 5432,8125/udp", "LIST"),
)


def namespace_settings(args: Args) -> NamespaceSettings | None:
    """Return the settings, or None if the app shares the sidecar's network. Raises UsageError."""
    container = args.text("container")
    netns = args.text("netns")
    attach = [flag for flag in ("container", "netns") if args.given(flag)]
    if len(attach) > 1:
        raise UsageError("lictor connect: use either -container or -netns, not both")
    if attach and args.rest:
        raise UsageError(
            f"lictor connect: -{attach[0]} attaches to an app that is already running, so it takes no command. To "
            "start the app, use -transparent -- CMD"
        )
    if attach and not (container or netns):
        raise UsageError(f"lictor connect: -{attach[0]} is empty")
    engine = container.rpartition(":")[0]
    if engine and engine not in ENGINES:
        raise UsageError(f"lictor connect: -container {container!r}: expected NAME, podman:NAME or docker:NAME")
    if not attach and not args.boolean("transparent"):
        if args.given("pass"):
            raise UsageError("lictor connect: -pass needs -transparent, -container or -netns")
        return None
    if not attach and not args.rest:
        raise UsageError(
            "lictor connect: -transparent needs the app's command after --. For an app that is already running, use "
            "-container, -netns or lictor connect redirect-traffic"
        )
    try:
        return NamespaceSettings(container, netns, *parse_pass(args.text("pass")))
    except ValueError as error:
        raise UsageError(f"lictor connect: -pass: {error}") from None
