"""`python SCRIPT`, as an entry point for `Command`."""

import runpy
import sys
from pathlib import Path


def main(script):
    sys.path.insert(0, str(Path(script).parent))
    runpy.run_path(script, run_name="__main__")
