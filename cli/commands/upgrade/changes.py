"""What behaves differently after the upgrade from the previous release. Each release replaces these lists."""

from cli.commands.upgrade.rules import Rule

RULES: tuple[Rule, ...] = ()

NOTES: tuple[str, ...] = ("An upgrade to 0.15.0 that is not finalized can no longer be rolled back to 0.14.0.",)
