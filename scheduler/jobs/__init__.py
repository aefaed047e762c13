"""Job submission and control: validation, uploads, updates and dead letters."""
