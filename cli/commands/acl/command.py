"""``lictor acl``: bootstrapping, tokens, policies, roles and the agent's own tokens."""

import json
import re

from cli.api.client import API_FLAGS, READ_FLAGS, Api
from cli.api.host_defaults import data_dir
from cli.commands.acl import resources as acl_resources
from cli.commands.acl import tokens as acl_tokens
from cli.commands.acl.rows import WRITE_FLAGS, print_row, print_rows, variables
from cli.commands.acl.template_file import templated_policies
from cli.errors import CliError, Rejected, UsageError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.input.files import resolve_text_argument
from cli.terminal.output import called_as_consul, echo
from cli.terminal.rows import Columns, or_dash
from node.host.directory import HostDirectory
lazy from node.api.client.results import PolicyTemplateRow

commands = Commands()


@commands.add(
    "acl bootstrap",
    *WRITE_FLAGS,
    arguments="[SECRET | FILE | -]",
    example="-json",
)
def bootstrap(args: Args) -> None:
    """Bootstrap the ACL system: create the initial management token.

    This works only once, and only on an agent's host. Save the SecretID: you need it to create other tokens.
    """
    body = {"BootstrapSecret": _bootstrap_secret(args.positional[0])} if args.positional else {}
    try:
        print_row(Api.of(args).acl.bootstrap(body), args)
    except Rejected as error:
        # Consul sends the same message, and has no field for the index.
        if (index := re.search(r"\(reset index: (\d+)\)", str(error))) and not called_as_consul():
            error.args = (f"{error}\n{_reset_advice(index[1])}",)
        raise


def _reset_advice(index: str) -> str:
    """Return how to allow another bootstrap. It names the file if this host was set up as a server."""
    states = [raft.parent for raft in HostDirectory(data_dir()).states.glob("*/raft")]
    if len(states) == 1:
        place = f"{states[0]}/acl-bootstrap-reset, readable by the agent's user, and repeat this command"
    else:
        place = "acl-bootstrap-reset beside raft in a server's data directory, and repeat this command on that server"
    return f"If all management tokens are lost, write {index} to {place}"


def _bootstrap_secret(argument: str) -> str:
    """Return the secret. As in Consul, an argument that is not a UUID names a file."""
    if not re.fullmatch(r"-|@.*|\s*[0-9a-fA-F-]{36}\s*", argument):
        argument = f"@{argument}"
    return resolve_text_argument(argument).strip()


@commands.add(
    "acl set-agent-token",
    *API_FLAGS,
    arguments="KIND TOKEN",
    data_after=1,
    example="dns 1f0d9a2e-7a0c-4f0e-9f0c-5a5a8d3b7c11",
)
def set_agent_token(args: Args) -> None:
    """Set the token that the agent uses for requests without one.

    KIND is default (for HTTP requests), dns, config_file_service_registration (for services that have no token) or
    replication. An empty TOKEN clears it.
    """
    kind, token = args.positional
    Api.of(args).agent.set_token(kind, token)
    if called_as_consul():
        echo(f'ACL token "{kind}" set successfully')
        return
    echo(f"ACL token {kind!r} set" if token else f"ACL token {kind!r} cleared")


commands |= acl_tokens.commands | acl_resources.COMMANDS

_COLUMNS: Columns[PolicyTemplateRow] = {
    "Name": lambda row: row["TemplateName"],
    "Needs": lambda row: ", ".join(json.loads(row["Schema"])["required"]) if row["Schema"] else "-",
    "Description": lambda row: or_dash(row.get("Description")),
}

_NAME = Flag("name", "template name, such as builtin/service", "NAME", required=True)


@commands.add("acl templated-policy list", *READ_FLAGS, example="-json")
def list_templates(args: Args) -> None:
    """List the policy templates."""
    rows = Api.of(args).acl.templates().fetch()
    print_rows(args, [rows[name] for name in sorted(rows)], _COLUMNS)


@commands.add("acl templated-policy read", _NAME, *READ_FLAGS, example="-name builtin/service")
def read(args: Args) -> None:
    """Show one policy template."""
    rows = Api.of(args).acl.templates().fetch()
    row = rows.get(args.text("name"))
    if row is None:
        raise CliError(f"no templated policy {args.text('name')!r}; see: lictor acl templated-policy list")
    if args.boolean("json"):
        print_row(row, args)
        return
    others = {name: value for name, value in row.items() if name not in ("TemplateName", "Template", "Schema")}
    print_row({"Name": row["TemplateName"], **others, "Rules": row["Template"]}, args)


@commands.add(
    "acl templated-policy preview",
    Flag("name", "template name, such as builtin/service", "NAME"),
    Flag("file", "file with the template name and variables, instead of -name", "FILE"),
    Flag("var", "template variable", "NAME:VALUE", many=True),
    *WRITE_FLAGS,
    example="-name builtin/service -var name:web",
)
def preview(args: Args) -> None:
    """Show the rules that a policy template generates."""
    if args.given("name") == args.given("file"):
        raise UsageError("give either -name or -file")
    name = args.text("name")
    template_vars = variables(args)
    if args.given("file"):
        rows = templated_policies(args.text("file"))
        if len(rows) > 1 or template_vars:
            raise UsageError(
                "-file must contain exactly one template with its variables, and cannot be combined with -var"
            )
        name = rows[0]["TemplateName"]
        template_vars = rows[0].get("TemplateVariables", {})
    print_row(Api.of(args).acl.preview_template(name, template_vars), args)
