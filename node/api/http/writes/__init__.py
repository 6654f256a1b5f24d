"""What write endpoints share: reading a body, checking it, and applying a command."""
