"""The cache of a model's leading frozen blocks: their output is computed once, and reused where tests allow it.

A model's code is never inspected. `operator_traces` watches what it does, `block_search` finds the blocks in that,
`admission` tests them, and `cached_passes` replaces them by the values in `output_store`.
"""
