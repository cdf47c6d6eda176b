"""Linux system calls for holes, zeroing and write-back errors."""
