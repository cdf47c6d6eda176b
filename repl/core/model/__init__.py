"""Values and pure functions: the volume record, generations, bitmaps and states."""
