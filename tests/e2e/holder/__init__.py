"""Devices on nodes that hold a volume over the network."""
