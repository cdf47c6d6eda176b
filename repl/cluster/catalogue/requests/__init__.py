"""An operator's requests to the catalogue.

For each request: when it is refused, what it would destroy, which entry it writes, and whether it
is in effect.
"""
