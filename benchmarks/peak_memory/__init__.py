"""Peak memory of each verb, in copies of the model."""
