"""Training in which workers coordinate themselves, through a parameter server or peer to peer."""
