"""What checks and benchmarks share. ../README.md says where to start."""
