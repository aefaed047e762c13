"""What child processes have in common."""
