"""Mounting and unmounting a volume's filesystem."""
