"""The time limit of a snapshot transfer, which the CLI and every node on the path share."""

TRANSFER_LIMIT_S = 3600.0
