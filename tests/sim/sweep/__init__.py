"""The sweep: each planned operation, stopped at each of its steps by the loss of each node."""
