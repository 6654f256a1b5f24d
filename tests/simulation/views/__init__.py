"""Runs the check of `tests.support.views` on a simulated cluster."""
