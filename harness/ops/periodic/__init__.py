"""Run maintenance and the operations' periodic work: from beat, from the watch process or on demand."""
