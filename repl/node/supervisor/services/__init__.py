"""The services that follow a volume's primary, and the planned switch of both to the peer."""
