// Which nodes are alive, and who leads. Pages take this from the agent, and never derive it from health checks.
import { health } from "../parts/badge.js";

/** Call `listener` with each response of /v1/mesh/nodes, and its gap. */
export const followLiveness = (page, listener) => page.follow("/v1/mesh/nodes", (liveness, gap) => listener(liveness ?? { Nodes: [] }, gap), { block: false, optional: true });

/** The status and the label for a node that is not alive. */
export const NOT_ALIVE = { failed: ["critical", "Not reachable"], unknown: ["none", "Unknown"] };

/** Return the badge of a node that is not alive; otherwise undefined. */
export const livenessBadge = (state) => NOT_ALIVE[state] && health(null, ...NOT_ALIVE[state]);
