"""The node's configuration: its files, its settings and the checks on them."""
