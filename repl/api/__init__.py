"""What the daemon and its clients share: commands, the status schema and its health verdict."""
