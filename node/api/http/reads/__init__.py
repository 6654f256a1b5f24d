"""What read endpoints share.

`sources` chooses where a read gets its rows, `plan` decides how, and `reading` runs the query. `selectors` validates
its filter, and `lists` renders the rows page by page. It may import `acl`, `requests` and `responses`.

| Request | Source |
|---|---|
| ``?dc=`` or ``?peer=`` | that cluster |
| ``?cached`` | this node's view |
| ``?stale`` | any server, or this node |
| any other | the leader |

A node's stale reads reflect its own earlier writes and reads, except on a server that is behind.

**Caching and sharing.** These are all the ways in which a read avoids work. Each must save a tenth of the CPU time of
all nodes in the workload that it exists for, or it is removed. The figures compare a cluster with and without it.

Before the handler, in `node.api.http.server.front`. Both keep their state in the cache of parsed heads (`heads`),
which serves writes too. By itself, that cache saves 7%, which is the one exception to the rule.

- `repeated_reads` sends the previous response to a ``?stale`` list, while its rows and its token are unchanged. It
  saves 80% of a poll.
- `blocking_queries` runs the handler once for all identical blocking queries, which saves 60% with 200 watchers.
  Without ACLs, it also parks a ``?stale`` one without running the handler, which halves the rest.

The rows:

- A view (`node.backend.state_reads.live_views`) is a subscription that sidecars and DNS use too. It saves 60% of a
  ``?cached`` read.
- An agent follows repeated ``?stale`` queries and all blocking ones (`node.agent.servers.query_cache`). That saves
  35% of a key's read, and lets the agent respond without servers.
- Identical reads at the leader share an RPC (`node.agent.servers.shared_calls`). That saves 35% if 16 clients read
  one key.
- Each node keeps the latest version of a large result (`node.backend.state_reads.large_results`). That saves 90% with
  2,000 instances.
- Every read of a large result first learns its index. A server keeps that step until the next write
  (`node.backend.state_reads.store_reads`), which saves 40% with 2,000 instances, and 65% for their watchers.

The body:

- `selectors` keeps compiled filters, which saves 45% of a short filtered list.
- `Context.rendered` keeps the JSON of a list by its URL, while its rows are unchanged. That saves 20% with 30
  instances.
- A page of a large result keeps its JSON, plain and compressed (`lists`). That saves 80% with 2,000 instances.
- `node.api.http.server.response_formats` keeps compressed bodies of up to 64 KiB, which saves 20% with 30 instances.
"""
