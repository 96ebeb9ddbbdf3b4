"""The process of one run: it starts or resumes the run, drives its event loop and writes its outputs."""
