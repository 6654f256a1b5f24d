"""Searches for fleets that the mesh's automatic decisions harm or fail to help.

See ``docs/design/load-balancing.md``.

The real code runs in virtual time. `clock.install` replaces the clock for good, so it needs an interpreter of its
own.
"""
