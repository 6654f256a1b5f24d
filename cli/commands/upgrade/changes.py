"""What behaves differently after the upgrade from the previous release. Each release replaces these lists."""

from cli.commands.upgrade.rules import Rule
from cli.commands.upgrade.spellings import restricted_permissions, restricted_routes

RULES: tuple[Rule, ...] = (restricted_permissions, restricted_routes)

NOTES: tuple[str, ...] = (
    "An upgrade to 0.15.0 that is not finalized can no longer be rolled back to 0.14.0.",
    "A proxy of 0.15.0 compares restricted paths literally until it is reloaded, although it confirms denials.",
    "A change of routes waits for the gateways, and exits with 7 while one is behind.",
    "An Envoy needs a restart for the new denials of TCP callers, and then counts them in downstream_cx_no_route.",
    "intentions learn -apply exits with 1 where it used to allow a whole service whose paths are recorded.",
)
