"""What an agent and a proxy exchange: the configuration stream, and reports."""
