"""The three ways in which nodes learn together. They have no threads, sockets or tensors, so simulations run them."""
