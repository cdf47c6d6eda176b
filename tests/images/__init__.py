"""Tests of `repl.images`."""
