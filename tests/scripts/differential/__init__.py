"""Generated scripts, each run with Ripieno and without. The results agree, or the script is refused in time."""
