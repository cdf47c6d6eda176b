"""The process that keeps one attached device connected to the daemon."""
