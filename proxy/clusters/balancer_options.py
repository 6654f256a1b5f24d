"""The settings of load balancing and outlier detection. Pure."""

from typing import Final, NamedTuple

from proxy.message.local_reply import FAILURES_TO_EJECT
from raftstate.model.proxy.plan import CONNECT_TIMEOUT_S

LEAST_REQUEST: Final = "least_request"
ROUND_ROBIN: Final = "round_robin"
RANDOM: Final = "random"
RING_HASH: Final = "ring_hash"
MAGLEV: Final = "maglev"
PEAK_EWMA: Final = "peak_ewma"
POLICIES: Final = (LEAST_REQUEST, ROUND_ROBIN, RANDOM, RING_HASH, MAGLEV, PEAK_EWMA)


class BalancerOptions(NamedTuple):
    """Load balancing and outlier detection settings. Shares range from 0 to 1."""

    policy: str = PEAK_EWMA
    panic_threshold: float = 0.0
    """Health is ignored when the share of healthy instances is at or below this; with 0, only when none is healthy.

    Ejections are ignored when the share of instances that are healthy and not ejected is at or below this.
    """
    failures_to_eject: int = 1
    base_ejection_s: float = 1.0
    """The first ejection time. It doubles with each ejection, or grows linearly with a passive health check."""
    max_ejection_s: float = 30.0
    passive_health_check: bool = False
    """Passive health checking: a 5xx response counts as a failure, and only a non-5xx response as a success."""
    server_errors_to_eject: int = FAILURES_TO_EJECT
    """Consecutive 5xx responses that eject an instance, unless ``passive_health_check`` is set. 0 disables this."""
    enforced_share: float = 1.0
    """Share of the triggered ejections that are enforced."""
    ejected_share_max: float = 1.0
    """Maximum share of the instances that may be ejected at a time. One instance can always be ejected."""
    interval_s: float = 0.0
    """Ejections end at multiples of this. 0 disables the rounding."""
    prefer_zone: str = ""
    """Use instances of this zone while any is usable."""
    prefer_node: str = ""
    """Use instances on this node while any is usable; takes precedence over the zone."""
    choice_count: int = 2
    """least_request: number of instances compared."""
    slow_start_s: float = 0.0
    """Time in which a new or recovered instance reaches its full share. Not for the hashing policies."""
    ring_size_min: int = 1024
    ring_size_max: int = 8_388_608
    connect_timeout_s: float = CONNECT_TIMEOUT_S
    affinity_s: int = 0
    """Keep picking the same instance while it is usable, until there has been no call for this long."""


DEFAULT_OPTIONS = BalancerOptions()
