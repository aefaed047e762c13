"""Authentication, authorization and per-caller limits."""
