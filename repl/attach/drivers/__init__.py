"""The two ways to make a block device: the kernel's nbd driver, and nbdfuse with a loop device."""
