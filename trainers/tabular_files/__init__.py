"""Readers that turn CSV, JSON, Parquet and Arrow files into Arrow tables. Nothing here imports torch."""

from ripieno.trainers.tabular_files.data_file_reader import read_table

__all__ = ["read_table"]
