"""Worker processes: their resources, start-up and main loop."""
