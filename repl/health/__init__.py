"""Judges the health of a volume, a node or the cluster from its status, and puts it into words.

The rules in `features` yield findings, and `health` ranks them into a verdict. The other modules
word the result for `replctl` and the web page. Nothing here does I/O.
"""
