"""What one request costs on each path, in counts that the noise of a machine does not change."""
