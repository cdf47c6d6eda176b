"""What happens on a node that must let go of a volume.

Its device is synced first (see docs/internals/holder.md). If the node cannot let go, the hardware
watchdog resets it.
"""
