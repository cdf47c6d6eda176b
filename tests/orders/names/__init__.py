"""An operator types `replctl` commands with few names, and a model judges what each has done."""
