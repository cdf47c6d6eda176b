"""Linux system calls that Python lacks. Nothing here knows NBD, so other packages may use it."""
