"""Traffic redirection with nftables: the rules, their loader, and the commands that apply them."""
