"""repl: a replicated block device for Linux that needs no kernel module.

The name is short for *replication*. README.md lists the packages; start with
`docs/internals/replication.md`.
"""

__version__ = "0.1.0"
