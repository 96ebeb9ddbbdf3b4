"""Example plug-ins: a quorum, a searcher, two aggregation rules and a merge method."""
