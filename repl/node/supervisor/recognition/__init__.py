"""What this node has seen of the machines that dial it, to tell a peer from a copy of it."""
