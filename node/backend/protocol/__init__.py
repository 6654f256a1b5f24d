"""What nodes send to each other: the wire format, every RPC, and what depends on the other side's release."""
