"""Read and steer jobs that have not failed."""
