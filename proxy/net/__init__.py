"""Sockets and TLS below every protocol, and what else a proxy needs from the operating system.

poller     waits for the sockets' events, and handles them in batches (:mod:`proxy.net.poller`)
transport  a connection on the poller, with asyncio's interface (:mod:`proxy.net.tcp`, :mod:`proxy.net.tls`)
protocol   the callbacks through which a transport delivers its data (:mod:`proxy.net.protocol`)
channel    one end of a byte pipe: a socket or a mux stream. Joined channels relay (:mod:`proxy.net.channel`)
budget     limits what the process buffers for slow readers (:mod:`proxy.net.memory_budget`)
task       background work that runs once (:mod:`proxy.net.tasks`)
job        background work that must keep running, and is supervised (:mod:`proxy.net.jobs`)

Data moves through callbacks, from the poller to a transport and on to its protocol. asyncio still runs the timers
and the tasks (:mod:`proxy.net.event_loop`).
"""
