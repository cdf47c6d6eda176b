"""The parts of the backend that serves a file or a block device."""
