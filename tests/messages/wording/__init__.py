"""What the messages must say. Only these tests match sentences, and none of them runs a daemon."""
