"""The stores that `compare` measures. Each turns the same application requests into its own protocol."""
