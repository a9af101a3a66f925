"""End-to-end tests: real nodes, with programs that others wrote. CONTRIBUTING.md says how to run and add one."""
