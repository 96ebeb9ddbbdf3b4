"""Reading, inspecting and replaying stored runs."""
