"""Tests the effect of the keys of Consul's configuration, on Lictor and on Consul.

`table` has the rows, `probes` their requests, and `comparison` runs them. `without_row` accounts for the other keys.
"""
