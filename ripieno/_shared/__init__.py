"""Internal modules that `trainers`, `cluster` and `orchestrator` share. They import none of the three."""
