"""The replicated state, its commands and its entries."""
