"""The intended changes since the last release. Each text is quoted from the changelog. Empty this after a release."""

from tests.support.consul.differential.reference import Deliberate

OPT_INS: tuple[str, ...] = ()
"""These are turned off, as in an upgraded cluster. So they may cause no difference."""

INTENDED: tuple[Deliberate, ...] = ()
