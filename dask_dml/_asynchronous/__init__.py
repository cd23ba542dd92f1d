"""Training without driver-led rounds: with a parameter server, or peer to peer."""
