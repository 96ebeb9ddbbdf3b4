"""The tensor store. A value is an immutable dict of tensors, addressed by a reference."""
