"""Finds out whether the proxies have applied what is stored, so that a command can say that a denial is in force.

Each agent reports to its server the index of every view from which a proxy's applied configuration was built
(`node.agent.applied_reports`). It reports an index only once that is also in its cache. So a confirmation stays true
if the proxy or the agent restarts, and an old report can only make a proxy look further behind than it is.

Digests of the rows would not do instead of indexes: an old report would match again after an allow was added and
deleted, while the proxy still had the allow.

- `reports` keeps one server's reports in memory, and compares them with its state.
- `scope` lists the affected proxies from the catalog.
- `removed` lists those that have left the catalog, and may still have calls.
- `verdicts` judges each of them by the reports, its node's health and its port.
- `survey` runs on the leader, and asks all servers until no proxy is behind.
- `linked` tells whether another datacenter's change has arrived.
"""
