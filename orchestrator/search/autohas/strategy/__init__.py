"""Pure decision logic of AutoHAS. Its policy is `methods/autohas_policy.py`, which a sampler uses too."""
