"""The outcome log, in which an engine stores what happened in a run, so that readers need no strategy."""
