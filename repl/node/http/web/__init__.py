"""The read-only web page on `[node] web`."""
