"""The names of the harness's maintenance tasks."""

PRUNE = "harness.prune"
REPLAY = "harness.replay"
DISCARD = "harness.discard"
ALERT = "harness.alert"
SEAL = "harness.seal"
