"""A small image classification task for training, federated learning, search, merging and compression."""
