"""What has become of a job: the outcomes of a delivery, their events and counts, and a job's state."""
