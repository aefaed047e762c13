"""Serves users' ONNX files. Each model runs in a child process, which imports nothing but `process_main`."""
