"""The `autohas` method: its definition, warnings and reports. Start at `supernet_search_definition.py`."""
