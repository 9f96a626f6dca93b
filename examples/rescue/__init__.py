"""The parts of read_backend.py and decrypt_backend.py. The formats are in src/docs/reference/formats.md."""
