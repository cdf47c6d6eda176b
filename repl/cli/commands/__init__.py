"""One module for each command of `replctl`."""
