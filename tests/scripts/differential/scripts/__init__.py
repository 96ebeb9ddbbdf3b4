"""The generated scripts, with one loop for each framework. They use only the public API."""
