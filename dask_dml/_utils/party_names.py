"""Decides which workers belong to a party."""

from collections.abc import Mapping
from typing import Any

# Characters that may separate a party's name from the rest of a worker's name, as in "bank-0".
NAME_SEPARATORS = ("-", "_", ".", "/")
# Under this key, the scheduler's metadata has a list of parties for each federation that was used.
FEDERATIONS_KEY = "dml-federations"


def party_worker_addresses(party: str, workers: Mapping[str, Mapping[str, Any]]) -> list[str]:
    """Return the addresses of a party's workers, given the scheduler's information on all workers.

    A party's workers are those that provide a Dask resource with its name. If there are none, they
    are the workers named after the party: ``bank``, ``bank-0``, ``bank_0``, ``bank.0`` or
    ``bank/0``.

    Examples
    --------
    >>> party_worker_addresses("bank", {"tcp://a": {"name": "bank-0"}, "tcp://b": {"name": "b"}})
    ['tcp://a']
    """
    by_resource = [
        address
        for address, worker in workers.items()
        if (worker.get("resources") or {}).get(party, 0) > 0
    ]
    if by_resource:
        return by_resource
    names = {address: str(worker.get("name", "")) for address, worker in workers.items()}
    prefixes = tuple(party + separator for separator in NAME_SEPARATORS)
    return [
        address for address, name in names.items() if name == party or name.startswith(prefixes)
    ]
