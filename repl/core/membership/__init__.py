"""Which node is primary and which replicas are in sync."""
