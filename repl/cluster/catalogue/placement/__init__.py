"""Where a volume's replicas and its primary go.

This covers a new volume, and what a serving primary changes later: moves, replacements, the third
replica and handovers.
"""
