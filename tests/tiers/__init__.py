"""Which tests run when. ``TESTING.md`` is the manual.

Every test has one *tier*: the first of quick, merge and full that runs it (`rules`). Its markers and its folder
decide that, together with its *cost*, if ``costs.txt`` has one (`costs`). The costs in a tier must fit its *budget*.
The *gate* runs all tests, and the *search* looks for unknown faults. Both are divided into *parts* (`parts`), which
``.ci/full`` selects (`full`), runs (`runner`) and records (`results`).

`selection`, `shares`, `meter` and `progress` are pytest plugins.
"""
