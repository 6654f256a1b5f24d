"""What read endpoints share: blocking queries, filters and lists."""
