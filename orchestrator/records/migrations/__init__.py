"""The migrations of stored runs, one for each format. No other package knows of earlier releases."""
