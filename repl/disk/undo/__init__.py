"""Discarded versions of a volume: their files, and reading them back (docs/internals/undo.md)."""
