"""The processes that run a Flower project on a worker. Start at `project_session.py`."""
