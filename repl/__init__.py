"""repl: a replicated block device for Linux that needs no kernel module.

The name is short for *replication*. `docs/internals/architecture.md` maps the packages.
"""

__version__ = "0.6.0"
