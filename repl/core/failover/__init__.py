"""Failover without an operator: the read lease, the arbiter, and the decisions that use them."""
