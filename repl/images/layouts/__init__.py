"""Whether a file has every byte that its own tables list. There is a module for each format.

QEMU reads zeroes beyond the end of a file, and `qemu-img check` accepts a cut within the last
block. Each check raises Unreadable or OSError.
"""
