"""This host's programs, mounts, processes and block devices."""
