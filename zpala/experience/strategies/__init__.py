"""The three strategies by which nodes learn together. They use no threads, sockets or tensors, for testability."""
