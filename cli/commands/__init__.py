"""Commands that call an agent's HTTP API or run an agent, with one module per top-level command."""
