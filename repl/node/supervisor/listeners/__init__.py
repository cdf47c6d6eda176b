"""The sockets on which the daemon accepts NBD clients, holders, peers and commands.

A listener decides whether to take a connection, and passes it to the volume's worker. It also
remembers the clients and peers that it could not serve, for the status.
"""
