"""Benchmarks against other products in the same run. Tests never assert on their results.

Each benchmark is a program that prints a table. Three commands build on them:

    python -m benchmarks.publish    measures the benchmarks of `catalog`, and stores the results in ``results/``
    python -m benchmarks.pages      writes those results into docs/performance.md and the README
    python -m benchmarks.releases   compares this commit with an earlier release
"""
