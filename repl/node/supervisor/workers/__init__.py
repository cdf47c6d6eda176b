"""The supervisor's side of the worker processes.

`WorkerProcess` starts, watches and restarts one, and has a part for each kind of message.
`Sentinels` wakes those that are idle, and `sampling` reads their counters.
"""
