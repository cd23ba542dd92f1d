"""How linear models are trained: in rounds, or by workers that do not wait for each other."""
