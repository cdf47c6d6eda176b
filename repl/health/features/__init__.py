"""What a volume's status says about each feature, one module for each.

A module's `RULES` yield its findings, which `repl.health.health` ranks. Its functions named `line`
or `*_line` word its state, and `repl.health.summaries` puts those in order. Both read only the
status.
"""
