"""``lictor tap``: streams live calls to a service or through a gateway."""

import json

from cli.api.client import API_FLAGS, Api
from cli.commands.observe.breakdown import require_visible
from cli.commands.observe.monitor import split_lines
from cli.errors import CliError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.output import Styled, echo, note, one_line
from raftstate.model.values.grpc import FAILED_GRPC_NAMES
lazy from node.api.client.results import TappedCall

commands = Commands()


@commands.add(
    "tap",
    Flag("from", "only calls from this service, instance or ingress client address", "SOURCE"),
    Flag("path", "only requests with this path prefix", "PREFIX"),
    Flag("method", "only requests with this method", "METHOD"),
    Flag("status", "only this HTTP status, or a status class such as 5xx", "STATUS"),
    Flag("json", "print one JSON line per call", switch=True),
    *API_FLAGS,
    arguments="SERVICE|GATEWAY",
    example="api -status 5xx",
)
def tap(args: Args) -> int:
    """Stream live calls to a service, or through a gateway, from all its instances until Ctrl-C."""
    api = Api.of(args)
    service = args.positional[0]
    if not api.health.proxies(service).fetch():
        require_visible(api, service)
        raise CliError(
            f"no instance of {service!r} has a sidecar, so there is nothing to tap. See: lictor catalog services"
        )
    params = {name: args.text(flag) for flag, name in _FILTERS.items() if args.given(flag)}
    # The stream starts once the sidecars are notified. While idle, it sends an empty line several times a second.
    for line in split_lines(api.mesh.tap(service, params)):
        if not line:
            continue
        if args.boolean("json"):
            echo(line)
            continue
        call: TappedCall = json.loads(line)
        if call["Missed"]:
            note(
                f"({call['Missed']} calls were dropped because there are too many. Filter with -from, -path, "
                "-method or -status)"
            )
        echo(*format_call(call))
    raise CliError("the agent closed the stream: it stopped or restarted")


_FILTERS = {"from": "source", "path": "path", "method": "method", "status": "status"}


def format_call(call: TappedCall) -> list[object]:
    """Return the fields of the output line for one call."""
    source = call["Source"] + (f" ({call['SourceInstance']})" if call["SourceInstance"] else "")
    target = call["Instance"]
    if "Gateway" in call:
        via = call["Instance"] if call.get("Host") is not None else f"via {call['Instance']}"
        target = (call["Destination"] or call["Gateway"]) + (f" ({via})" if via else "")
    request = f"{call['Method']} {call.get('Host', '')}{call['Path']}" if call["Method"] else call["Protocol"]
    outcome = call["Outcome"] if call["Outcome"] != "app" or not call["Status"] else ""
    grpc_status = call.get("GRPCStatus", "")
    parts = (call["Status"], grpc_status, "ended" if outcome == "app" else outcome)
    result = " ".join(str(part) for part in parts if part)
    failed = call["Status"] >= 500 or call["Outcome"] != "app" or grpc_status in FAILED_GRPC_NAMES
    return [
        call["Time"][11:23],
        one_line(f"{source} -> {target}"),
        one_line(request),
        Styled(one_line(result), "red" if failed else "green"),
        f"{call['DurationMs']:g} ms",
    ]
