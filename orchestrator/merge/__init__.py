"""The `merge` verb: model merging and ensembles."""
