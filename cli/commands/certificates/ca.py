"""``lictor ca``: the CA that signs service certificates."""

from __future__ import annotations

from datetime import UTC, datetime

from cli.api.client import API_FLAGS, QUERY_FLAGS, READ_FLAGS, Api
from cli.errors import CliError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.input.files import read_bytes, read_object, source_name
from cli.terminal.output import echo, note, one_line, print_json, print_table
from cli.terminal.rows import ALWAYS_JSON, PRINT_JSON, print_if_json
from node.errors import Refused

commands = Commands()


@commands.add("ca roots", Flag("pem", "print the certificates", switch=True), *READ_FLAGS, example="-pem > roots.pem")
def roots(args: Args) -> None:
    """List the trusted roots."""
    response = Api.of(args).ca.roots().fetch()
    if print_if_json(args, response):
        return
    if args.boolean("pem"):
        echo("".join(root["RootCert"].rstrip() + "\n" for root in response["Roots"]), end="")
        return
    echo(f"Trust domain: {response['TrustDomain']}")
    rows = [
        (r["ID"], r["Name"], "yes" if r["Active"] else "no", (r["NotAfter"] or "-")[:10]) for r in response["Roots"]
    ]
    print_table(("ID", "Name", "Active", "Expires"), rows)


@commands.add("ca rotate", *API_FLAGS)
def rotate(args: Args) -> None:
    """Rotate to a new root certificate without interrupting traffic."""
    api = Api.of(args)
    was_signed = any(row["Active"] and row.get("ExternalChain") for row in api.ca.roots().fetch()["Roots"])
    new_root = api.ca.rotate()
    echo(
        f"Rotated: the active root is {new_root['ID']}. Certificates are renewed under it; the old root"
        " stays trusted until the last certificate that it has signed expires."
    )
    if was_signed and not new_root.get("ExternalChain"):
        note("Warning: the external CA has not signed the new root yet. See: lictor status")


@commands.add(
    "ca csr",
    Flag("next", "request it for a new root, which `lictor ca install` activates", switch=True),
    PRINT_JSON,
    *API_FLAGS,
    example="> mesh.csr",
)
def csr(args: Args) -> None:
    """Print a request for an external CA to sign the root."""
    request = Api.of(args).ca.create_csr(for_next_root=args.boolean("next"))
    if not print_if_json(args, {"CSR": request}):
        echo(request, end="")


def _read_certificates(source: str) -> str:
    """Return a file's certificates in PEM. Raises CliError."""
    from node.security.ca.bundles import parse_bundle, to_pem

    try:
        return to_pem(parse_bundle(read_bytes(source)))
    except Refused as error:
        raise CliError(f"{source_name(source)}: {error}") from None


@commands.add("ca install", *API_FLAGS, arguments="FILE…", example="chain.pem")
def install(args: Args) -> None:
    """Install the root's certificate from an external CA.

    The files contain it and its issuers in any order, as PEM, DER or PKCS #7.
    """
    chain = "".join(map(_read_certificates, args.positional))
    status = Api.of(args).ca.install_external(chain)
    expires = datetime.fromtimestamp(status["Expires"], UTC)
    echo(f"Installed: {one_line(status['Issuer'])} signs the root until {expires:%Y-%m-%d}")


@commands.add("ca uninstall", *API_FLAGS)
def uninstall(args: Args) -> None:
    """Stop using an external CA, whether it signs by hand or is Vault."""
    Api.of(args).ca.uninstall_external()
    echo("Uninstalled: certificates no longer chain to an external CA")


@commands.add("ca get-config", ALWAYS_JSON, *QUERY_FLAGS, example="> ca.json")
def get_config(args: Args) -> None:
    """Print the CA's configuration."""
    print_json(Api.of(args).ca.configuration().fetch())


@commands.add(
    "ca set-config",
    Flag("config-file", "configuration file, or - for stdin", "FILE", required=True),
    *API_FLAGS,
    example="-config-file ca.json",
)
def set_config(args: Args) -> None:
    """Set the CA configuration from a JSON or HCL file."""
    body = read_object(args.text("config-file"), "the configuration of the CA")
    Api.of(args).ca.configure(body)
    echo("Configuration updated!")
