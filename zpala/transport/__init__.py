"""ZeroMQ between nodes: sockets, keys, the proxy thread and finding peers, without PyTorch."""
