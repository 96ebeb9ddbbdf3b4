"""The collective exchange: a mean of k of n gradients by one `torch.distributed` all-reduce, with reproducible bits."""
