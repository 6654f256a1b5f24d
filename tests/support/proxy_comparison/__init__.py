"""Sends generated requests through all pairings of the built-in proxy and Envoy, under generated entries.

`scenario` generates them, and `model` says what the manual promises. `ways`, `mesh` and `wire` run them, and
`compare` judges.
`faults` does the same for instances that fail. `excuses` computes the deliberate differences.
`releases` compares each pairing with the last release.
"""
