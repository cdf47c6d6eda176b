"""Tests of `repl.backup`."""
