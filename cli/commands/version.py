"""``lictor version``: the version, the commit it was built from, and whether the data plane is compiled."""

from typing import Any

from cli.compiled import is_compiled
from cli.errors import UsageError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.output import called_as_consul, echo, print_json
from cli.terminal.rows import JSON_FORMAT, format_of
from node.host.bundle import bundled_versions
from node.host.installation import commit
from node.version import CONSUL_BUILD_DATE, CONSUL_VERSION, LICTOR_VERSION

commands = Commands()


@commands.add(
    "version", Flag("format", "pretty or json (default pretty)", "FORMAT"), JSON_FORMAT, example="-format=json"
)
def run(args: Args) -> None:
    """Print the version.

    When run as consul, through a symlink, it prints the Consul version that it is compatible with.
    """
    output_format = format_of(args, "pretty")
    if output_format not in ("pretty", "json"):
        raise UsageError(f"lictor version: -format must be pretty or json, not {output_format!r}")
    if called_as_consul():
        _print_consul_version(output_format)
        return
    revision = commit()
    plane = "compiled" if is_compiled() else "plain Python, not compiled"
    bundled = bundled_versions()
    if output_format == "json":
        print_json({"Version": LICTOR_VERSION, "Revision": revision, "DataPlane": plane, **bundled})
    else:
        echo(f"Lictor v{LICTOR_VERSION}")
        echo(f"Revision: {revision or 'unknown'}")
        echo(f"Data plane: {plane}")
        for name, version in bundled.items():
            echo(f"{name}: {version} (bundled)")


def _print_consul_version(output_format: str) -> None:
    """Print the version in Consul's format, for programs that parse it."""
    info: dict[str, Any] = {
        "Version": CONSUL_VERSION,
        "Revision": f"lictor-{LICTOR_VERSION}",
        "Prerelease": "",
        "BuildDate": CONSUL_BUILD_DATE,
        "RPC": {"Default": 2, "Min": 2, "Max": 3},
    }
    if output_format == "json":
        print_json(info)
        return
    echo(f"Consul v{CONSUL_VERSION}")
    echo(f"Revision {info['Revision']}")
    echo(f"This is Lictor v{LICTOR_VERSION}, which is compatible with this version of Consul.")
