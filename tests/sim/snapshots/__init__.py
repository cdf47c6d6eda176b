"""Snapshots in the simulator: their files, their jobs, their checkers and their seeds."""
