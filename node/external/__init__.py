"""Health checks of external nodes: catalog hosts without an agent, such as a managed database.

The checks are distributed among the agents, as consul-esm distributes them among its instances.
"""
