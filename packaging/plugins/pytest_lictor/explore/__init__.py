"""Fails each call of a passing test in turn. See ``docs/tasks/explore-faults.md``.

`calls` names calls and faults, and `search` decides which to try; both are pure. `relay` stands between the apps and
their sidecars, and `protocols` finds the calls in its connections. `runs` is the loop that a test sees. `summary` and
`page` write the result as text and as HTML, and `explorer` joins all of them.
"""
