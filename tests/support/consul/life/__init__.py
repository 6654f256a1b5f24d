"""Gives Lictor's and Consul's client agents the same generated life: requests, edits, restarts and a full disk.

`steps` turns a seed into steps, `site` runs them, `comparison` finds the differences, and `deliberate` lists those
that are intended.
"""
