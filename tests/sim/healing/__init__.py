"""Seeds in which the nodes store digests, and find and heal damage with them."""
