"""The supervisor's side of the worker processes.

It starts, watches and restarts them, samples their counters, and wakes those that are idle.
"""
