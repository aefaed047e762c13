"""gRPC server setup: ports, interceptors, services and shutdown."""
