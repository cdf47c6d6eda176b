"""`repld`: the supervisor, the workers, the HTTP servers, and the modules that they share."""
