"""Run folders, durable files and storage URIs."""
