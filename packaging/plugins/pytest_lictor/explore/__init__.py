"""Fails each call of a passing test in turn. See ``docs/tasks/explore-faults.md``.

The pure part: `effects` lists what can happen to a call. `calls` has the record of a call and the names of faults.
`recording` decides which call gets which fault. `baseline` learns from clean runs which calls are the same in each
run, and `search` decides what to try next. `gaps` lists what it left open. `summary` and `page` write the result.

`relay` stands between the apps and their sidecars, and `protocols` finds the calls in its connections. `runs` has the
block that a test runs, and `exploration` the loop around it, with its verdict. `explorer` joins them to a mesh.
"""
