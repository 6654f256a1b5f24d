"""Evidence, findings and advice."""
