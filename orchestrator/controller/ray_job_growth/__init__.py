"""The autoscaler of queued Ray jobs. Start at `growth_pass.py`.

Nodes are added by runs of their own, so quotas, shares, priorities and usage apply to them as to any run.
"""
