"""This machine's programs, mounts, processes and block devices."""
