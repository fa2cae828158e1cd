"""The stores that are measured, and the programs that send them an application's requests."""
