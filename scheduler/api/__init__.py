"""The scheduler's gRPC services, and the proxies that forward interactive calls to workers."""
