"""Chaos testing: runs real processes under real faults, and checks the recorded history.

An *operation* is one call by one client, with its invocation and return times. A *history* is all operations of a
run. A *fault* is a failure injected into the cluster. A *verdict* states whether some order of the operations,
consistent with their times, explains every response (Herlihy & Wing, 1990).
"""
