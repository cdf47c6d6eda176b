"""Comparing the replicas while the volume is in use, and repairing what differs."""
