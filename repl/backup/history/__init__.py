"""What a store knows about the past of its volumes, and which backup a command means.

That is the descent of backups, the settings that they carry, the results of checks, and the marks
of deletions, renames and activations.
"""
