"""Emulate a handler's own commits inside the job's one transaction. New cases need `atomic=False` instead."""
