"""``lictor ca``: the CA that signs service certificates."""

from __future__ import annotations

from cli.client import API_FLAGS, QUERY_FLAGS, READ_FLAGS, Api
from cli.commands.files import read_object
from cli.commands.rows import print_if_json
from cli.flags import Args, Commands, Flag
from cli.output import echo, print_json, print_table

CONFIGURATION = "/v1/connect/ca/configuration"

commands = Commands()


@commands.add("ca roots", Flag("pem", "print the certificates", switch=True), *READ_FLAGS, example="-pem > roots.pem")
def roots(args: Args) -> None:
    """List the trusted roots."""
    response = Api.of(args).get("/v1/connect/ca/roots").json()
    if print_if_json(args, response):
        return
    if args.boolean("pem"):
        echo("".join(root["RootCert"].rstrip() + "\n" for root in response["Roots"]), end="")
        return
    echo(f"Trust domain: {response['TrustDomain']}")
    rows = [
        (r["ID"], r["Name"], "yes" if r["Active"] else "no", (r.get("NotAfter") or "-")[:10])
        for r in response["Roots"]
    ]
    print_table(("ID", "Name", "Active", "Expires"), rows)


@commands.add("ca rotate", *API_FLAGS)
def rotate(args: Args) -> None:
    """Rotate to a new root certificate without interrupting traffic."""
    new_root = Api.of(args).put("/v1/connect/ca/rotate").json()
    echo(
        f"Rotated: the active root is {new_root.get('ID', '?')}. Certificates are renewed under it; the old root"
        " stays trusted until the last certificate that it has signed expires."
    )


@commands.add("ca get-config", *QUERY_FLAGS, example="> ca.json")
def get_config(args: Args) -> None:
    """Print the CA's configuration."""
    print_json(Api.of(args).get(CONFIGURATION).json())


@commands.add(
    "ca set-config",
    Flag("config-file", "configuration file, or - for stdin", "FILE", required=True),
    *API_FLAGS,
    example="-config-file ca.json",
)
def set_config(args: Args) -> None:
    """Set the CA configuration from a JSON or HCL file."""
    Api.of(args).put(CONFIGURATION, read_object(args.text("config-file"), "the configuration of the CA"))
    echo("Configuration updated!")
