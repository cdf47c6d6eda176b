"""Snapshots on real daemons."""
