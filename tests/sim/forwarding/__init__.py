"""Clients on both nodes (`export = "any"`): the gateways, their link, and their checkers."""
