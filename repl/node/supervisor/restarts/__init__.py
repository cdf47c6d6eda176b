"""Restarting the replicas of a volume in turn, while the volume stays in service."""
