"""What every layer says things with: error codes, event codes, units, and escaped text."""
