"""What the supervisor watches and reports: events, the hook, certificates and the web page."""
