"""Parsing, validating and encoding NBD messages."""
