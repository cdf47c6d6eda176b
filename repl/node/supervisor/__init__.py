"""The daemon's main process: listeners, workers, services, schedules and the node's duties."""
