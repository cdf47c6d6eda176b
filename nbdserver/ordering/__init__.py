"""Keeps requests of abandoned connections off newer data."""
