"""Wire formats of worker sessions and the controller API. Do not edit the generated modules."""
