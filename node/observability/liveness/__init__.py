"""Which nodes are alive, and who leads. Every command and page gets its answer here.

`verdict` has the rule, and `roster` reads its inputs.
"""
