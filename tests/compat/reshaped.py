"""The commands whose output has a different shape in an earlier release."""

#: Lists in d6581f3, objects since. The changelog gives the step.
RESHAPED = {("d6581f3", "dead-letters list"), ("d6581f3", "inbox")}
