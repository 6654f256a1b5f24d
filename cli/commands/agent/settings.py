"""``lictor settings``: an agent's effective settings, and those that the cluster owns."""

import json

from cli.api.client import API_FLAGS, Api
from cli.api.enforcement import CONFIRM_FLAG, confirm
from cli.errors import UserFacingError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.output import echo, name_list, note, print_json, print_table
from node.api.desired_state.narrowing import DEFAULT_POLICY
lazy from node.api.client.results import EffectiveSetting

_JSON = Flag("json", "print the API response as JSON", switch=True)

commands = Commands()


@commands.add(
    "settings list", Flag("all", "also list the other defaults", switch=True), _JSON, *API_FLAGS, example="-all"
)
def list_settings(args: Args) -> None:
    """Show the agent's effective settings, and where each value comes from.

    The table has the settings that the cluster owns, and all that something has set.
    """
    api = Api.of(args)
    api.require_own_datacenter()
    rows = api.agent.settings().fetch()
    if args.boolean("json"):
        print_json(rows)
        return
    shown = [row for row in rows if args.boolean("all") or row["ClusterWide"] or _origin(row) != "default"]
    print_table(("Setting", "Value", "Origin"), [(row["Name"], _text(row["Value"]), _origin(row)) for row in shown])


def _origin(row: EffectiveSetting) -> str:
    if row["AfterRestart"] is not None:
        return f"becomes {_text(row['AfterRestart'])} after a restart: {row['Origin']}"
    if row["ClusterValue"] not in ("", _text(row["Value"])):
        return f"{row['Origin']}, instead of the cluster's {row['ClusterValue']}"
    return str(row["Origin"])


def _text(value: object) -> str:
    return value if isinstance(value, str) and value else json.dumps(value)


@commands.add(
    "settings set", CONFIRM_FLAG, _JSON, *API_FLAGS, arguments="NAME VALUE", example="default_intention_policy deny"
)
def set_setting(args: Args) -> None:
    """Change a setting on all nodes of the datacenter.

    The cluster owns the default policies, the DNS domain and the heartbeat timings. A node whose own configuration
    has a value keeps it. This command names those nodes, and so does `lictor status`.
    """
    name, value = args.positional
    api = Api.of(args)
    api.require_own_datacenter()
    result = api.operator.set_setting(name, value)
    keepers, doubts = _other_values(api, result["Name"], result["Value"])
    if args.boolean("json"):
        print_json({**result, "OwnValues": keepers})
    else:
        scope = ", except on the nodes below" if keepers else ""
        echo(f"{result['Name']} is {'now' if result['Changed'] else 'already'} {result['Value']}{scope}")
        when = "when they restart" if result["NeedsRestart"] else "within seconds"
        echo(f"Agents without a value of their own apply it {when}. To see those that have not: lictor status")
    for own in sorted(set(keepers.values())):
        nodes = name_list([node for node, kept in keepers.items() if kept == own])
        note(
            f"Warning: on {nodes}, it stays {own}, because their own configuration sets that. There, "
            "`lictor settings list` shows where. Remove it, and reload or restart the agent"
        )
    for doubt in doubts:
        note(f"Note: cannot tell which nodes keep another value, because {doubt}")
    if result["Name"].endswith("default_intention_policy") and result["Value"] == "deny":
        confirm(args, api, DEFAULT_POLICY)


def _other_values(api: Api, name: str, value: str) -> tuple[dict[str, str], list[str]]:
    """Return the nodes whose files keep another value, with that value, and the reasons why there may be more."""
    try:
        response = api.mesh.traffic().send()
    except UserFacingError as error:
        return {}, [f"their reports cannot be read: {error}"]
    traffic = response.json()
    own = {row["Node"]: row["Values"] for row in traffic["OwnSettings"]}
    keepers = {node: values[name] for node, values in own.items() if values and values.get(name, value) != value}
    doubts = []
    if unknown := [*traffic["Silent"], *(node for node, values in own.items() if values is None)]:
        doubts.append(f"there is no report of the settings on {name_list(sorted(unknown))}")
    if response.is_filtered:
        doubts.append("the token may not read everything")
    return keepers, doubts
