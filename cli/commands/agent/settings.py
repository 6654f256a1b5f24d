"""``lictor settings``: an agent's effective settings, and those that the cluster owns."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from cli.api.client import API_FLAGS, Api
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.output import echo, print_json, print_table

if TYPE_CHECKING:
    from node.api.client.results import EffectiveSetting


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


@commands.add("settings set", _JSON, *API_FLAGS, arguments="NAME VALUE", example="default_intention_policy deny")
def set_setting(args: Args) -> None:
    """Change a setting on all nodes of the datacenter.

    The cluster owns the default policies, the DNS domain and the heartbeat timings. A node whose own configuration
    has a value keeps it, and `lictor status` reports that.
    """
    name, value = args.positional
    api = Api.of(args)
    api.require_own_datacenter()
    result = api.operator.set_setting(name, value)
    if args.boolean("json"):
        print_json(result)
        return
    echo(f"{result['Name']} is {'now' if result['Changed'] else 'already'} {result['Value']}")
    when = "when they restart" if result["NeedsRestart"] else "within seconds"
    echo(f"Agents without a value of their own apply it {when}. To see those that have not: lictor status")
