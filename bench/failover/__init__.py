"""`make bench-failover`: how fast a volume moves, whether it moves without need, and the cost."""
