"""The adapters of transformers, Lightning and Accelerate."""
