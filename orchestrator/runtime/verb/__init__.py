"""The `Verb` interface and the checks that several verbs share."""
