"""Pure building blocks that the strategies of several verbs share."""
