"""Dataset classes for your own files and streams, and small example datasets."""

from ripieno.trainers.data import ArrowData, Images, Shards, Tokens, digits, fashion_mnist, mnist1d
from ripieno.trainers.tabular_files import read_table

__all__ = ["ArrowData", "Images", "Shards", "Tokens", "digits", "fashion_mnist", "mnist1d", "read_table"]
