"""What a volume keeps of its speed with snapshots, limits, trims, TLS or a lost peer."""
