"""``lictor why``: finds the first problem that blocks calls to a service, from the mesh or through ingress."""

import shlex
import textwrap
from collections.abc import Iterable, Sequence

from cli.api.client import API_FLAGS, Api
from cli.api.undo_hint import undo_command
from cli.commands.observe.overview import get_diagnosis, print_datacenter_note
from cli.errors import UsageError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.output import Styled, echo, note, one_line, print_table
from cli.terminal.rows import print_if_json
from node.observability.diagnosis.findings import CAUSES, NOT_BLOCKED, NOTHING
from raftstate.model.rows.catalog import GATEWAYS
lazy from node.api.client.results import IngressRouteStatus, ObjectState, Why
lazy from node.observability.diagnosis.catalog.paths import HIDDEN
lazy from raftstate.entries.certificate_status import remedy_for

_CODES = textwrap.fill(
    "The exit code identifies the cause: " + "; ".join(f"{code} {cause}" for cause, code in CAUSES.items()) + ".", 100
)

commands = Commands()


@commands.add(
    "why",
    Flag("method", "HTTP method to test (default with -path: GET)", "METHOD"),
    Flag("path", "HTTP path to test against routes and permissions", "PATH"),
    Flag("port", "the destination's named port (default: its default port)", "NAME"),
    Flag("json", "print all findings as JSON", switch=True),
    *API_FLAGS,
    arguments="[SOURCE] DESTINATION",
    details="Without SOURCE, it shows the gateways, listeners and routes through which external clients reach the "
    "service. If DESTINATION is a URL, it follows that request through the gateway. Write a service in "
    "another cluster as SERVICE@DATACENTER or SERVICE@PEER.peer, and a Kubernetes service account or Service as "
    "NAMESPACE/NAME.\n\n"
    "If nothing blocks the calls, it shows how long they take. If they look slow, it watches them for 12 s, and "
    "shows where the time goes.\n\n"
    "The source's sidecar sends probes, which the destination's sidecars authorize. The probes\n"
    "never reach the apps. You can run this against any agent.\n" + _CODES,
    example="web api -path /v2/users",
)
def why(args: Args) -> int:
    """Diagnose why calls to a service fail or are slow, from another service or instance, or from outside."""
    code = _explain(args)
    if code and not args.boolean("json"):
        print_datacenter_note(Api.of(args))
    return code


def _explain(args: Args) -> int:
    is_url = len(args.positional) == 1 and "://" in args.positional[0]
    if len(args.positional) == 1 and not is_url:
        return _explain_ingress(args, args.positional[0])
    if args.text("path") and is_url:
        raise UsageError("lictor why: -path does not apply to a URL: put the path in the URL")
    if args.text("port") and is_url:
        raise UsageError("lictor why: -port does not apply to a URL: its route selects the port")
    if args.text("path") and not args.text("path").startswith("/"):
        raise UsageError("lictor why: -path must begin with /")
    params = dict(zip(("url",) if is_url else ("source", "destination"), args.positional, strict=True))
    params |= {name: args.text(name) for name in ("method", "path", "port") if args.text(name)}
    api = Api.of(args)
    result = get_diagnosis(api, api.mesh.why(params)).json()
    if watch_s := result.get("WatchSeconds"):
        note(f"The calls look slow. Watching them for {watch_s} s to see where the time goes…")
        result = get_diagnosis(api, api.mesh.why(params | {"watch": "true"}), watch_s).json()
    if print_if_json(args, result):
        return int(result["Status"])
    for step in result.get("Steps", ()):
        echo(f"{step['Name'] + ':':<13}{one_line(step['Text'])}")
    _print_verdict(result)
    _print_changes(args, [result])
    if result["Remedy"]:
        echo(f"To fix it: {one_line(result['Remedy'])}")
    others = [text for text in result["Troubles"] if text.partition(": ")[2] not in result["Text"]]
    for text in others:
        echo(f"Also: {one_line(text)}")
    return int(result["Status"])


def _print_verdict(result: Why) -> None:
    """Print what blocks the calls, or else how long they take."""
    slowness = result.get("Slowness")
    lines = slowness["Lines"] if slowness else ["cannot see how long the calls take: the agent runs an older release"]
    text = result["Text"]
    for line in lines:  # the text repeats one of them, for clients that show only the text
        text = text.removesuffix(f". But {line}")
    if result["Cause"] != NOTHING:
        echo(Styled(one_line(text), "red"))
    elif slowness and slowness["Kind"]:
        for line in lines:
            echo(Styled(one_line(line), "yellow"))
        if not text.startswith(NOT_BLOCKED) or ". " in text:  # it has more to say
            echo(one_line(text))
    else:
        echo(Styled(one_line(text), "green" if text == result["Text"] else "yellow"))
        for line in lines:
            echo(one_line(line))


def _print_changes(args: Args, results: Iterable[Why | IngressRouteStatus]) -> None:
    lines = []
    for result in results:
        own = [f"Recent change: {one_line(text)}" for text in result.get("Changes", ())]
        if id := result.get("UndoID"):
            own.insert(1, f"To undo it: {undo_command(args, id, result['UndoObject'])}")
        lines += own
    for line in dict.fromkeys(lines):
        echo(line)


def _explain_ingress(args: Args, service: str) -> int:
    """Show the gateways, listeners and routes through which external clients reach a service, and any problems."""
    if flag := next((name for name in ("method", "path", "port") if args.text(name)), ""):
        raise UsageError(
            f"lictor why: -{flag} needs a source too, such as the gateway: lictor why GATEWAY {shlex.quote(service)}"
        )
    api = Api.of(args)
    response = get_diagnosis(api, api.mesh.ingress_routes(service))
    routes = response.json()
    is_hidden = not routes and response.is_filtered
    codes = [int(route["Status"]) for route in routes]
    if routes:
        status = min(filter(None, codes), default=0)
    else:
        status = CAUSES["hidden" if is_hidden else "route"]
    if print_if_json(args, routes):
        return status
    if is_hidden:
        reason = HIDDEN(what=f"a gateway that routes to {service}", permission="service:read on the gateway")
        echo(Styled(one_line(reason.text), "red"))
        echo(f"To fix it: {reason.remedy}")
        return status
    if not routes and (failing := _failing_objects(api, service)):
        for item in failing:
            echo(Styled(one_line(item["Text"]), "red"))
            if item["Remedy"]:
                echo(f"To fix it: {one_line(item['Remedy'])}")
        return CAUSES.get(failing[0]["Cause"], status)
    instances = [] if routes else api.catalog.service(service).fetch()
    if any(row["ServiceKind"] in GATEWAYS for row in instances):
        raise UsageError(f"lictor why: {service} is a gateway: name a service behind it")
    if not routes and not instances and (code := _explain_certificate(api, service, only_failed=False)) is not None:
        return code
    if not routes:
        echo(Styled(f"external clients cannot reach {service}: no gateway routes to it", "red"))
        echo("To fix it: write an http-route or a tcp-route: docs/tasks/ingress.md")
        _explain_certificate(api, service, only_failed=True)
        return status
    rows = [
        (
            url_of(route),
            route["Only"] or "-",
            route["Gateway"],
            route["Listener"] or "-",
            route["Route"],
            _reachability_cell(route["Cause"], route.get("Gates") or ()),
        )
        for route in routes
    ]
    print_table(("URL", "Conditions", "Gateway", "Listener", "Route", "Reaches it"), rows)
    for text, remedy in dict.fromkeys(
        (route["Text"], route["Remedy"]) for route in routes if route["Cause"] != NOTHING
    ):
        echo(Styled(one_line(text), "red"))
        if remedy:
            echo(f"To fix it: {one_line(remedy)}")
    _print_changes(args, routes)
    if all(route["Cause"] != "certificate" for route in routes):
        _explain_certificate(api, service, only_failed=True)
    return status


def _explain_certificate(api: Api, name: str, *, only_failed: bool) -> int | None:
    """Show the status of the ``acme-certificate`` with this name.

    Return the exit code, or None if nothing is shown.
    """
    entry = api.config.entry("acme-certificate", name).find(absent=(400, 403, 404)) or {}
    for condition in entry.get("Status", {}).get("Conditions", ()):
        text = one_line(f"the certificate {name}: {condition['Message']}")
        if condition["Reason"] == "OrderFailed":
            echo(Styled(text, "red"))
            echo(f"To fix it: {remedy_for(name, entry, condition['Message'])}")
            return CAUSES["certificate"]
        if not only_failed:
            echo(text)
            return 0
    return None


def _failing_objects(api: Api, name: str) -> list[ObjectState]:
    """Return the failing certificates with this name, and the unattached routes to the service with this name."""
    objects = get_diagnosis(api, api.mesh.status(objects=True)).json().get("Objects", ())
    return [
        item
        for item in objects
        if item["State"] == "failing"
        and not item["Because"]
        and (item["Cause"], True)
        in (("certificate", item["Name"] == name), ("route", f"service/{name}" in item["Needs"]))
    ]


def _reachability_cell(cause: str, gates: Sequence[str]) -> Styled:
    if cause == NOTHING and gates:
        return Styled(f"yes, if admitted by: {', '.join(gates)}", "yellow")
    if cause == NOTHING:
        return Styled("yes", "green")
    return Styled(f"{'partly' if cause == 'limited' else 'no'}: {cause}", "red")


def url_of(route: IngressRouteStatus) -> str:
    """Return the URL that clients use; ``*`` means any host."""
    port = "" if (route["Protocol"], route["Port"]) in (("http", 80), ("https", 443)) else f":{route['Port']}"
    return f"{route['Protocol']}://{route['Host'] or '*'}{port}{route['Path']}"
