"""The daemon's main process: listeners, one worker process per volume, and the event log."""
