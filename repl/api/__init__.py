"""What the daemon and its clients share: commands, jobs, and the schema of the status."""
