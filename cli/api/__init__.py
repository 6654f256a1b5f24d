"""How commands reach an agent: its address, the token, and what they share about its responses."""
