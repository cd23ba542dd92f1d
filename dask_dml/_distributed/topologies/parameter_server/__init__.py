"""The sharded parameter server, and SGD that pulls from it and pushes to it."""
