"""The long-running processes: an agent, the process around a proxy, and the Kubernetes controllers."""
