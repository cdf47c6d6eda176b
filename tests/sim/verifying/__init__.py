"""Seeds that damage replicas, verify and repair them."""
