"""The code that reads or changes a script's frames, bytecode and tensors, on which released scripts rely."""
