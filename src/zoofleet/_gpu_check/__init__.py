"""`zoofleet doctor --gpu`: runs kernels and a real worker on a GPU. Loads torch, and needs no files or downloads."""
