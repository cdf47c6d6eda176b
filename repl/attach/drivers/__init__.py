"""The drivers that create a block device: kernel nbd, and nbdfuse with a loop device."""
