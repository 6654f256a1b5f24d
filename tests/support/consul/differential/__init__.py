"""Sends generated sequences of API calls to Lictor and to a reference: Consul, or Lictor's last release.

`sequences` turns a seed into steps, `product` runs them, `comparison` finds and shrinks the differences, and
`deliberate` lists those that are intended.
"""
