"""The flags of the shared proxy."""

from collections.abc import Callable

from cli.api.client import API_FLAGS
from cli.commands.connect.serving import SERVING_FLAGS
from cli.errors import UsageError
from cli.terminal.flags import Args, Flag
from node.api.client.client import ApiClient
lazy from cli.commands.connect.service_tokens import ServiceTokens
lazy from node.processes.sidecar.plan import SidecarPlan
lazy from node.processes.sidecar.shared.process import run_shared_proxy
lazy from node.processes.sidecar.shared.settings import SharedSettings
lazy from proxy.roles.options import SidecarOptions

FLAGS = (
    Flag("all", "run every registered sidecar of this agent in one process, and follow registrations", switch=True),
    Flag("exclude", "with -all: leave out this service or instance; may be repeated", "NAME", many=True),
    Flag("token-dir", "for several sidecars: a directory with each service's ACL token in service/NAME", "DIR"),
)
_ACCEPTED = {
    *(flag.name for flag in (*FLAGS, *SERVING_FLAGS, *API_FLAGS) if flag.name != "workers"),
    *("sidecar-for", "metrics-addr", "sidecar", "auto-register", "await-registration"),
}


def is_shared(args: Args) -> bool:
    """Whether the flags select several sidecars. Raises :class:`UsageError` if other flags contradict that."""
    instances = set(args.texts("sidecar-for"))
    if args.given("exclude") and not args.boolean("all"):
        raise UsageError("lictor connect: -exclude needs -all")
    if not args.boolean("all") and len(instances) < 2:
        if args.given("token-dir"):
            raise UsageError("lictor connect: -token-dir is for several sidecars. For one, use -token-file")
        return False
    if args.boolean("all") and instances:
        raise UsageError("lictor connect: use either -all or -sidecar-for")
    rejected = [f"-{name}" for name in args.names() if name not in _ACCEPTED]
    if args.rest:
        rejected.append("-- CMD")
    if rejected:
        raise UsageError(
            f"lictor connect: {', '.join(rejected)} cannot be used for several sidecars in one process. Give that "
            "service its own sidecar"
        )
    if args.number("admin-port"):
        raise UsageError("lictor connect: each sidecar has its own admin endpoint, so use -admin-port 0")
    return True


def run(args: Args, options: SidecarOptions, plan_of: Callable[[Args, ApiClient], SidecarPlan]) -> int:
    """Run the shared proxy. ``plan_of`` returns the plan for the flags of one sidecar."""
    settings = SharedSettings(
        tokens=ServiceTokens(args),
        plan_of=lambda instance, api: plan_of(args.with_values({"sidecar-for": instance, "metrics-addr": ""}), api),
        instances=frozenset(args.texts("sidecar-for")),
        excluded=frozenset(args.texts("exclude")),
        metrics_address=options.metrics_address,
        reopens_log=bool(options.access_log),
        wait_s=args.seconds("wait", float("inf")),
    )
    return run_shared_proxy(settings, verbose=args.boolean("verbose"))
