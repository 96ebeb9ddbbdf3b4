"""Ray's Jobs API on the controller's queue. `http_server.py` has the routes, and `job_service.py` what they do."""
