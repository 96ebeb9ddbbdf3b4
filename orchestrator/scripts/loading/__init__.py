"""The reading of any rank's batches with the settings of a script's DataLoader."""
