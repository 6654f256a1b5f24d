"""What behaves differently after the upgrade from the previous release. Each release replaces these lists."""

from cli.commands.upgrade.rules import Rule
from cli.commands.upgrade.spellings import restricted_permissions, restricted_routes

RULES: tuple[Rule, ...] = (restricted_permissions, restricted_routes)

NOTES: tuple[str, ...] = (
    "An upgrade to 0.15.0 that is not finalized can no longer be rolled back to 0.14.0.",
    "A proxy of 0.15.0 compares restricted paths literally until it is reloaded, although it confirms denials.",
    "A change of routes waits for the gateways, and exits with 7 while one is behind.",
    "More of Consul's keys take effect, such as a lowered kv_max_value_size; lictor validate has new warnings.",
    "A new client with verify_outgoing joins only a server with a certificate from its CA, or by a join token.",
    "With only enable_local_script_checks, script checks that were registered through the API become critical.",
    "An Envoy needs a restart for the new denials of TCP callers, and then counts them in downstream_cx_no_route.",
    "intentions learn -apply exits with 1 where it used to allow a whole service whose paths are recorded.",
)
