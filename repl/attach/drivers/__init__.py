"""The drivers that create a block device: kernel nbd, and a loop device on FUSE."""
