"""What one request costs both nodes, in counts that the noise of a machine does not change."""
