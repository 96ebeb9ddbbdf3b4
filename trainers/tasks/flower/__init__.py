"""A task that runs a Flower `ClientApp`. Only `client_app_calls` imports Flower, on first use."""
