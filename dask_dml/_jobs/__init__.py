"""Jobs: calls, such as fits, that a worker drives for a client that is far away or gone."""
