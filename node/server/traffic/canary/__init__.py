"""Canary rollouts. `decision` is the core, and only `leader` does I/O.

Every 2 s, the leader passes a rollout's row and one observation to `decision`, and writes the result if it differs.
The row has the step's counts and its elapsed time, so a new leader continues from there, whatever its own clock says.
One command writes the row and its entries, each with check-and-set. The state machine has no policy: the row holds
the thresholds, and only the leader applies them. Proxies see only ordinary entries.

Statistics
----------

A test that is repeated every 2 s at a fixed significance level eventually rejects any version. So a rollout has one
error budget of 0.5%, which all its tests share (`comparison`). They are Fisher's exact tests, which assume no
distribution of latencies. Both versions are always compared over the same period. That is why 100% is not an observed
step: the stable version would have no calls.

The error budget assumes independent calls. Real failures come in bursts, and a sticky split can give one version an
unusual user. The margins absorb small effects of that kind, but a burst of errors on only the canary's host does roll
it back.

Slow calls come in bursts too, so `warm_up` measures latency in rounds of at least 10 s. The price is that a canary is
promoted if it is slower for less than the warm-up time in each step.

``test_generated_releases.py`` checks this on a simulated machine that starves each process for a sixth of the time.
All of 100 good releases are promoted there, but only 28 without a warm-up. Of 100 releases that are three times
slower, none is promoted. Of 100 that are twice as slow, 6 are.
"""
