"""Calls between the supervisors of different nodes.

A call travels on a volume's connection (`peer_calls`) or on a connection of its own
(`remote_nodes`, `remote_callers`). The other modules are built on those calls.
"""
