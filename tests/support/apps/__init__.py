"""Applications that tests put behind sidecars."""
