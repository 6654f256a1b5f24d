"""An exhaustive search of the states of the real Raft core, on three servers and within bounds.

input    one call into one core, such as a timeout, a write or a message (`servers.py`)
move     an input and the exchange of messages that follows, within one side of a partition (`cluster.py`)
profile  the inputs and faults of one search, and its bounds (`profiles.py`)
state    the three servers, and at most one message that was held back for a later move (`search.py`)

Time has only a past, a present and a future (`values.py`). So the search checks the logic of the lease and of the
timeouts, but not their lengths. It does not run the driver or the journal either. The random simulation covers those.
"""
