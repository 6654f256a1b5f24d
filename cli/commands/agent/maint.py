"""``lictor maint``: maintenance mode of the agent's node or of one of its services."""

from cli.api.changes import JSON_FLAG, reporting_changes, stored
from cli.api.client import API_FLAGS, Api
from cli.api.own_agent import flag_values, needs_own_agent
from cli.commands.agent.open_calls import describe_open_calls, fetch_open_calls, is_busy
from cli.errors import UsageError, UserFacingError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.output import echo, note, one_line
from cli.terminal.rows import print_if_json

NODE_CHECK = "_node_maintenance"
SERVICE_CHECK = "_service_maintenance:"
_IN_MAINTENANCE = f'CheckID matches "^({NODE_CHECK}$|{SERVICE_CHECK})"'

commands = Commands()


@commands.add(
    "maint",
    Flag("enable", "enable maintenance mode", switch=True),
    Flag("disable", "disable maintenance mode", switch=True),
    Flag("reason", "reason, shown in the maintenance check", "TEXT"),
    Flag("service", "only this service (default: the whole node)", "ID"),
    JSON_FLAG,
    *API_FLAGS,
    example="-enable -service web-1 -reason 'kernel upgrade'",
)
@needs_own_agent(flag_values("service"))
def maint(args: Args) -> None:
    """Enable or disable maintenance mode, which removes a node or service from DNS and from healthy instances.

    Without -enable or -disable, it lists what is in maintenance mode. The mode persists across agent restarts.
    Open connections continue; lictor drain also waits for them.
    """
    enable = args.boolean("enable")
    disable = args.boolean("disable")
    if enable and disable:
        raise UsageError("lictor maint: -enable and -disable are mutually exclusive; use only one")
    if args.given("reason") and not enable:
        raise UsageError("lictor maint: -reason needs -enable")
    if args.given("service") and not (enable or disable):
        raise UsageError("lictor maint: -service needs -enable or -disable")
    api = Api.of(args)
    if not (enable or disable):
        _print_status(args, api)
        return
    service = args.text("service")
    with reporting_changes(args, lambda: stored(api, lambda api: api.agent.checks({"filter": _IN_MAINTENANCE}))):
        api.agent.set_maintenance(service, enable=enable, reason=args.text("reason") or None)
        what = "Service" if service else "Node"
        state = "enabled" if enable else "disabled"
        echo(f"{what} maintenance is now {state}" + (f' for "{service}"' if service else ""))
    if enable:
        _note_open_calls(api, service)


def _note_open_calls(api: Api, instance: str) -> None:
    try:
        rows = fetch_open_calls(api, [instance] if instance else [])
        is_partial = not instance and api.agent.services().send().is_filtered
    except UserFacingError:  # maintenance mode is enabled regardless
        return
    if busy := list(filter(is_busy, rows)):
        note(
            f"Note: {describe_open_calls(busy)}. To wait for them, run: lictor drain {one_line(instance) or '-host'}"
        )
    elif any(row.has_proxy for row in rows) and not is_partial:
        note("No request or TCP connection from the mesh remains open.")


def _print_status(args: Args, api: Api) -> None:
    checks = [
        check
        for check in api.agent.checks().rows().values()
        if check["CheckID"] == NODE_CHECK or check["CheckID"].startswith(SERVICE_CHECK)
    ]
    if print_if_json(args, checks):
        return
    if not checks:
        note("Neither this agent's node nor any of its services is in maintenance mode.")
    for check in checks:
        if check["CheckID"] == NODE_CHECK:
            echo(f"Node:\n  Name:   {one_line(check['Node'])}\n  Reason: {one_line(check['Notes'])}\n")
        else:
            echo(f"Service:\n  ID:     {one_line(check['ServiceID'])}\n  Reason: {one_line(check['Notes'])}\n")
