"""``lictor ca rotate -leaked``: starts the replacement, and waits until the leader has finished it."""

import time

from cli.api.client import Api
from cli.api.enforcement import CONFIRM_FLAG, DEFAULT_WAIT_S, print_report, repetition, wait_for_proxies
from cli.errors import NotEnforced, UserFacingError
from cli.terminal.flags import Args, Flag, duration
from cli.terminal.output import echo, name_list, one_line
from cli.terminal.progress import Progress
from node.api.desired_state.narrowing import Scope
from node.waiting import polls
from raftstate.model.rows.certificates import RENEWING
lazy from node.api.client.results import CARoot, RootClients

WAIT_S = 60.0
POLL_S = 0.25
WAIT_FLAG = Flag(
    CONFIRM_FLAG.name,
    "with -leaked: how long to wait until the trust has ended (default 60s; 0 skips it)",
    "TIME",
    duration,
)
_ROOTS = Scope(frozenset({"roots"}))


def start_replacement(api: Api, *, is_forced: bool) -> CARoot:
    """Rotate, and say who is affected unless that is refused. Return the new root."""
    clients = api.ca.clients().fetch()
    root = api.ca.replace_leaked(is_forced=is_forced)
    _print_clients(clients)
    return root


def _print_clients(clients: RootClients) -> None:
    if names := clients["Envoys"]:
        echo(f"Open connections to and from these services' Envoys will be cut: {one_line(name_list(names))}")
    pinning = []
    if names := clients["Native"]:
        pinning.append(f"the native applications {name_list(names)}, unless they watch the roots")
    if names := clients["Gateways"]:
        pinning.append(f"the clients of the gateways {name_list(names)}")
    if clients["AutoEncrypt"]:
        pinning.append("the HTTPS and xDS clients of agents with auto_encrypt")
    if pinning:
        echo(
            "These may have a copy of the old root. Replace it with the output of `lictor ca roots -pem` afterwards:"
        )
    for text in pinning:
        echo(f"  {one_line(text)}")


def follow_replacement(args: Args, api: Api) -> None:
    """Wait until the old roots are no longer trusted. Raises NotEnforced."""
    wait_s = args.seconds(WAIT_FLAG.name, WAIT_S)
    if not wait_s:
        echo("The leader now ends the trust in the old roots. Until it has finished, see: lictor status")
        return
    deadline = time.monotonic() + wait_s
    _wait_for_leader(api, wait_s)
    echo("Retired all older roots. Take a new backup: servers that are rebuilt from an older one get them back.")
    try:
        report = wait_for_proxies(api, _ROOTS, min(DEFAULT_WAIT_S, max(0.0, deadline - time.monotonic())))
    except UserFacingError as error:
        raise NotEnforced(
            f"cannot confirm that all proxies have dropped them: {error}\nTo ask again: {repetition(args, _ROOTS)}"
        ) from None
    if report["Problems"] and all(problem["State"] != "behind" for problem in report["Problems"]):
        report["Verdict"] = "unconfirmed"  # hosts that are down are named, but were skipped on purpose
    if report["Verdict"] != "no-proxies":
        print_report(args, _ROOTS, report)


def _wait_for_leader(api: Api, wait_s: float) -> None:
    """The leader does the work, so an election only delays it."""
    reader = api.copy_with(wait_s=0.0)
    step = RENEWING
    causes: list[str] = []
    with Progress("Waiting for the proxies") as progress:
        for _ in polls(wait_s, POLL_S):
            try:
                old = reader.ca.old_roots().fetch()
            except UserFacingError as error:
                causes = [f"the leader ({error})"]
                continue
            step = old["Step"]
            causes = old["WaitsFor"]
            if not step:
                return
            progress.step = one_line(f"Waiting for {'; '.join(causes) or 'the proxies'}")
    if step == RENEWING:
        problem = "the leaked root is still trusted"
        advice = "To retire it anyway, which makes their calls fail: lictor ca rotate -leaked -force"
    else:
        problem = "the leaked root is retired, but may still be trusted"
        advice = "Repair those agents and proxies, or stop the proxies and expel their hosts."
    lines = [problem, *(f"  Waiting for {one_line(cause)}" for cause in causes), *([advice] if causes else [])]
    raise NotEnforced("\n".join([*lines, "The leader goes on. To follow it: lictor status"]))
