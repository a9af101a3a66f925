"""What only the benchmarks use."""
