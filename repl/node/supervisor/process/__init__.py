"""The daemon as a process: its state directory, systemd, and uncaught exceptions."""
