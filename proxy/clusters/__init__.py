"""Clusters: where a proxy's calls go. A cluster is a mesh service, the local app or an external service.

cluster    one destination, with its balancers and connections (:mod:`proxy.clusters.cluster`)
instance   one endpoint, and what this proxy has observed about it (:mod:`proxy.clusters.instances`)
balancer   picks the instance for each call, and learns from the outcome (:mod:`proxy.clusters.balancer`)
pool       the open sessions or HTTP connections to the instances (:mod:`proxy.clusters.pools`)

A balancer works in three steps, and uses no I/O. For example, a service has four instances:

1. The catalog reports a critical check for the first, so three are *healthy*.
2. The second has just refused a connection, so :mod:`proxy.clusters.ejection` leaves it out. Two are *usable*.
3. A policy chooses between those two (:mod:`proxy.clusters.policies`). The default one takes them in turn. The third
   instance passes its turn if it is busier than the fourth, or if :mod:`proxy.clusters.shares` has found it slow.

These states keep calls from a healthy instance:

ejected        calls to it have failed recently; it is skipped until its ejection time ends
deprioritized  it fails more or is slower than the others, and takes only a share of its turns
avoided        it has recently rejected a call by policy; it is used only when no other is left
unresponsive   the path to it is silent (:mod:`proxy.clusters.reconnector`); also used only as a last resort

If too few instances are usable, a balancer *panics*: it ignores health and ejections, because a silent agent or a
local failure must not take a service down. Instances that the agent marks as out of service, such as those that fail
a check, are neither counted nor used.
"""
