"""Volumes with three replicas: their world, their seeds, and directed cases."""
