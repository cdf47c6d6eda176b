"""What the daemon and its clients share: commands, the status and its health verdict."""
