"""Makes the figures of docs/performance.md and the README from the files in ``benchmarks/results/``.

The documents are written by hand, except between ``<!-- NAME begins -->`` and ``<!-- NAME ends -->``. Whatever a new
measurement could change belongs between such markers, including words such as "faster".

`summary` makes the ranking and charts at the top. `appendix` declares the tables of each benchmark, and `tables`
formats them. `origins` says where they were measured. `documents` puts it all into the files.
"""
