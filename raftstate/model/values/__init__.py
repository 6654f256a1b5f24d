"""Small values and their syntax: durations, addresses, names, PEM and filters.

It may import neither `rows` nor `proxy`.
"""
