"""The check at the start of the daemon that this machine is the node, and no clone of it."""
