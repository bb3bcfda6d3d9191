"""FDB entries, neighbour entries, addresses and routes. The code calls the first two "rows".

neighbours.py packs one entry, and bulk.py many at once. routing.py writes the features' routing rules and
routes.
"""
