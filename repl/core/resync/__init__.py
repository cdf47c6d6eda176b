"""Bringing a replica up to date from its peer."""
