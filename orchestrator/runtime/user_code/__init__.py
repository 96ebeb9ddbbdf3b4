"""Users' code in the engine and in commands: its import path, its working directory, and callbacks."""
