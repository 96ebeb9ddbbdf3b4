"""Summary statistics of a run: outcome, goodput, throughput, timings and failures."""
