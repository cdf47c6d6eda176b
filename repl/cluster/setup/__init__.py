"""Setting up a cluster: its description, a bundle for each machine, and their installation."""
