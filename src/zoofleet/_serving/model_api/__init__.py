"""The Open Inference Protocol and the model messages that both servers return."""
