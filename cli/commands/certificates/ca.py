"""``lictor ca``: the CA that signs service certificates."""

from datetime import UTC, datetime

from cli.api.client import API_FLAGS, QUERY_FLAGS, READ_FLAGS, Api
from cli.commands.certificates.leaked_root import WAIT_FLAG, follow_replacement, start_replacement
from cli.errors import CliError, UsageError, UserFacingError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.input.files import read_bytes, read_object, source_name
from cli.terminal.output import echo, note, one_line, print_json, print_table
from cli.terminal.rows import ALWAYS_JSON, PRINT_JSON, print_if_json
from node.errors import Refused
from raftstate.model.values.times import expiry_date, parse_time
lazy from node.api.client.results import OldRoots, RootRow
lazy from node.security.ca.bundles import parse_bundle, to_pem

commands = Commands()


@commands.add("ca roots", Flag("pem", "print the certificates", switch=True), *READ_FLAGS, example="-pem > roots.pem")
def roots(args: Args) -> None:
    """List the trusted roots, and when the trust in each old one ends."""
    api = Api.of(args)
    response = api.ca.roots().fetch()
    if args.boolean("pem") and not args.boolean("json"):
        echo("".join(root["RootCert"].rstrip() + "\n" for root in response["Roots"]), end="")
        return
    old = _old_roots(api) if len(response["Roots"]) > 1 else None
    ends = old["TrustedUntil"] if old else {}
    with_ends = [{**row, "TrustedUntil": ends[row["ID"]]} if row["ID"] in ends else row for row in response["Roots"]]
    if print_if_json(args, {**response, "Roots": with_ends}):
        return
    echo(f"Trust domain: {response['TrustDomain']}")
    rows = [
        (r["ID"], r["Name"], "yes" if r["Active"] else "no", (r["NotAfter"] or "-")[:10], _trust_end(r, old))
        for r in response["Roots"]
    ]
    print_table(("ID", "Name", "Active", "Expires", "Trusted until"), rows)
    _print_delays(old)


def _old_roots(api: Api) -> OldRoots | None:
    """Return None without a leader, or without ``operator:read``."""
    try:
        return api.copy_with(wait_s=0.0).ca.old_roots().fetch()
    except UserFacingError:
        return None


def _trust_end(root: RootRow, old: OldRoots | None) -> str:
    if root["Active"]:
        return "-"
    if old is not None and old["Step"]:
        return "leaked, being retired"
    end = old["TrustedUntil"].get(root["ID"]) if old else None
    return expiry_date(parse_time(end)) if end else "unknown"


def _print_delays(old: OldRoots | None) -> None:
    for cause in old["WaitsFor"] if old else ():
        echo(f"The end of that trust also waits for {one_line(cause)}")


@commands.add(
    "ca rotate",
    Flag("leaked", "end the trust in all older roots within seconds, and wait for that", switch=True),
    Flag("force", "with -leaked: retire them after 10 s, even if a proxy has no new certificate", switch=True),
    WAIT_FLAG,
    *API_FLAGS,
    example="-leaked",
)
def rotate(args: Args) -> None:
    """Rotate to a new root certificate without interrupting traffic.

    With -leaked, open connections with Envoy at either end are cut, and clients that have a copy of the old root need
    the new one. Each run replaces the root again.
    """
    is_leaked = args.boolean("leaked")
    if not is_leaked and (given := [name for name in ("force", WAIT_FLAG.name) if args.given(name)]):
        raise UsageError(f"lictor ca rotate: -{given[0]} requires -leaked")
    api = Api.of(args)
    was_signed = any(row["Active"] and row.get("ExternalChain") for row in api.ca.roots().fetch()["Roots"])
    new_root = start_replacement(api, is_forced=args.boolean("force")) if is_leaked else api.ca.rotate()
    echo(f"Rotated: the active root is {new_root['ID']}. Certificates are renewed under it.")
    if was_signed and not new_root.get("ExternalChain"):
        note("Warning: the external CA has not signed the new root yet. See: lictor status")
    if not is_leaked:
        _print_old_trust(_old_roots(api))
        return
    if was_signed:
        note("Revoke the old root's certificate at your external CA. Until then, its clients accept forgeries.")
    follow_replacement(args, api)


def _print_old_trust(old: OldRoots | None) -> None:
    if old is not None and old["Step"]:
        echo("The replacement of a leaked root is still in progress. See: lictor status")
        return
    ends = [parse_time(end) for end in old["TrustedUntil"].values()] if old else []
    until = expiry_date(max(ends)) if ends else "an hour after its last certificate has expired"
    echo(f"The old root stays trusted until {until}. If its key has leaked, run: lictor ca rotate -leaked")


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
