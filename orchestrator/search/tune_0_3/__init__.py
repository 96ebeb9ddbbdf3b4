"""The trials and results of the Tune experiments that release 0.3.0 stored. Their pickles name these modules."""
