"""What `export = "any"` costs: forwarded against direct requests, and the stall of a switch."""
