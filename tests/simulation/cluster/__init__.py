"""Whole clusters of the real ``lictor`` program, on the simulated operating system. See ../README.md."""
