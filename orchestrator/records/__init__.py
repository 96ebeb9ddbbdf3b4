"""Stored runs: their readers, and the migrations that bring those of earlier releases to today's format."""
