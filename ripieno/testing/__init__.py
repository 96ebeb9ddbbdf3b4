"""Contract tests for components. Test a plug-in with `pytest --pyargs ripieno.testing -k NAME`.

The tests iterate over the registries, so they cover built-in components and installed plug-ins alike. `local_launcher`
and `in_memory_journal` stand in for Ray and for a disk in the tests and benchmarks; the product uses neither.
"""
