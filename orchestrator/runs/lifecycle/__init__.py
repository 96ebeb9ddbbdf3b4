"""The engine: starts or resumes a run, drives its event loop and writes its outputs."""
