"""Tells the user where to run a command that needs an instance's own agent.

The command is not sent there, because the same ID may stand for different instances on different hosts.
"""

import json
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import wraps

from cli.api.client import Api
from cli.api.local_nodes import cluster_directory, node_address
from cli.errors import CliError, NoAgent, NoLeader, OnOtherNode, UserFacingError, exit_code_of
from cli.terminal.flags import Args
from cli.terminal.output import name_list, one_line

LOOKUP_WAIT_S = 2.0
SHOWN_MAX = 5
_CONSUL_ADVICE = " Ensure that the service ID is passed, not the service name."


def flag_values(*flags: str) -> Callable[[Args], list[str]]:
    """Return a function for `needs_own_agent`, for a command that names its instance in one of these flags."""
    return lambda args: [args.text(flag) for flag in flags]


def needs_own_agent[T](
    names_of: Callable[[Args], Iterable[str]], *, takes_services: bool = False
) -> Callable[[Callable[[Args], T]], Callable[[Args], T]]:
    """Decorate a command. ``names_of`` returns its instances' IDs or, with ``takes_services``, their services."""

    def decorate(command: Callable[[Args], T]) -> Callable[[Args], T]:
        @wraps(command)
        def run(args: Args) -> T:
            try:
                return command(args)
            except NoAgent, NoLeader:
                raise
            except UserFacingError as error:
                better = None
                with suppress(UserFacingError):  # it is only a hint
                    better = _with_nodes(error, args, names_of(args), takes_services)
                if better is None:
                    raise
                raise better from None

        return run

    return decorate


def _with_nodes(error: UserFacingError, args: Args, names: Iterable[str], takes_services: bool) -> CliError | None:
    for name in names:
        if name and name in str(error) and (nodes := _other_nodes(args, name, takes_services)):
            place = one_line(
                f"{name} is registered on {name_list(sorted(nodes))}, and this command needs its own agent."
            )
            text = f"{str(error).replace(_CONSUL_ADVICE, '')}\n{place}"
            return OnOtherNode(text, dict(sorted(nodes.items())[:SHOWN_MAX]), exit_code_of(error))
    return None


def _other_nodes(args: Args, name: str, takes_services: bool) -> dict[str, bool]:
    """Return an instance's nodes, unless this agent has it. The value says whether a node's name is an address."""
    api = Api.of(args).copy_with(wait_s=LOOKUP_WAIT_S)
    own = api.agent.services().fetch()
    if name in own or (takes_services and any(row["Service"] == name for row in own.values())):
        return {}
    fields = ("ServiceID", "ServiceName") if takes_services else ("ServiceID",)
    params = {"stale": "", "filter": " or ".join(f"{field} == {json.dumps(name)}" for field in fields)}
    services = list(api.catalog.services(params).fetch())[:SHOWN_MAX]
    rows = (row for service in services for row in api.catalog.service(service, params).fetch())
    agents = {row["Name"] for row in api.agent.members().fetch()} if services else set()
    return {
        row["Node"]: row["Address"] in ("127.0.0.1", "::1")
        and bool(node_address(row["Node"], cluster_directory(args)))
        for row in rows
        if row["Node"] in agents
    }
