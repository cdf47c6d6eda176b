"""`repld`: the supervisor, the workers, and the modules that both of them use."""
