"""What two nodes tell each other when they connect, and what they decide from it."""
