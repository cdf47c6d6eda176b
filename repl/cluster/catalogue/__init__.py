"""What should exist in a cluster, and the decisions about it. Pure code without I/O."""
