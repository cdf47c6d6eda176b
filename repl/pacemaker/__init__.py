"""Pacemaker's command-line tools: running them, and reading their output."""
