"""Which make target runs which test, in which part, and what a resumed run leaves out."""
