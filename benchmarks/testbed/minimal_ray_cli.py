"""`python -m benchmarks.testbed.minimal_ray_cli start …`: Ray's CLI, for nodes without dashboard and agents."""

from ray.scripts.scripts import main

from ripieno.cluster.launchers.minimal_ray_node import bare_nodes

if __name__ == "__main__":
    with bare_nodes():
        main()
