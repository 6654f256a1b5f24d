"""``lictor intentions confirm``: repeats the wait of a command that has narrowed access."""

from collections.abc import Sequence
from itertools import batched

from cli.api.client import API_FLAGS, Api
from cli.api.enforcement import CONFIRM_FLAG, DEFAULT_WAIT_S, print_report, wait_for_proxies
from cli.errors import Rejected, UserFacingError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.output import note
from cli.terminal.rows import print_if_json
from node.api.desired_state.narrowing import ALL, NAMES_MAX, Scope, of_services, union

_SUBJECT_FLAGS = (
    Flag("revocations", "wait for the revocations and expulsions", switch=True),
    Flag("roots", "wait for the current set of trusted roots", switch=True),
    Flag("linked-trust", "wait for the roots and revocations of linked clusters, and deleted peerings", switch=True),
    Flag("default-policy", "wait for default_intention_policy", switch=True),
    Flag("gateways", "wait for the entries of ingress and API gateways", switch=True),
)

commands = Commands()


@commands.add(
    "intentions confirm",
    *_SUBJECT_FLAGS,
    Flag("instance", "also check that a rule can match this instance; may be repeated", "ID", many=True),
    CONFIRM_FLAG._replace(help="how long to wait (default 5s)"),
    Flag("json", "print the API response as JSON", switch=True),
    *API_FLAGS,
    arguments="[SERVICE…]",
    example="db",
)
def confirm(args: Args) -> None:
    """Wait until the proxies of these destinations enforce what is stored (exit code 7 if one does not).

    Without a service or a flag that selects something else, it waits for the intentions of all services.
    """
    subjects = frozenset(flag.name for flag in _SUBJECT_FLAGS if args.boolean(flag.name))
    scope = Scope(subjects, instances=frozenset(args.texts("instance")))
    if args.positional or not subjects:
        scope = union((scope, of_services(*args.positional or [ALL])))
    api = Api.of(args)
    _require_known(api, args.positional)
    report = wait_for_proxies(api, scope, args.seconds(CONFIRM_FLAG.name, DEFAULT_WAIT_S))
    print_if_json(args, report)
    if report["Verdict"] == "no-proxies":
        note("No proxy that this concerns is running")
    print_report(args, scope, report)


def _require_known(api: Api, names: Sequence[str]) -> None:
    """No proxy runs for a misspelt name, which must not pass for a confirmation. Raises Rejected."""
    for some in batched(names, NAMES_MAX, strict=False):
        try:
            api.copy_with(wait_s=0.0).intentions.enforcement([*of_services(*some).params(), ("known", "")]).fetch()
        except UserFacingError as error:
            if isinstance(error, Rejected) and error.status == 400:  # the wait reports any other error
                raise
