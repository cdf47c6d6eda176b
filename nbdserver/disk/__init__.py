"""Asynchronous reads, writes and syncs of one file. See docs/internals/disk-io.md."""
