"""Live mesh traffic: sidecars report to agents, agents report to servers, and any node serves the result."""
