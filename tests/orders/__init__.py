"""The simulation of orders: the shipped catalogue code on simple replicas, in virtual time."""
