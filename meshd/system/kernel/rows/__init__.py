"""FDB entries, neighbour entries, nexthops, addresses and routes. The code calls the first two "rows"."""
