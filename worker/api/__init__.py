"""The worker's gRPC services. Protobuf messages go no further than this package."""
