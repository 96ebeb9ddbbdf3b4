"""Pure building blocks that the strategies of several verbs share, and the training that workers also run."""
