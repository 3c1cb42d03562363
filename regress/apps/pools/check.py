"""Runs the Python example of docs/pools.md, which is the module node_pools.

The arguments are the ports of three nodes, with the table orders.
"""

import sys

import psycopg
from node_pools import NodePools
from psycopg_pool import ConnectionPool

ports = dict(enumerate(sys.argv[1:], start=1))
pools = {node: ConnectionPool(f"port={port}", min_size=1, open=True) for node, port in ports.items()}


def remote_nodes(chooser):
    """The nodes whose rows were read through another node."""
    nodes = set()
    for key in range(1, 41):
        with chooser.pool_for(key).connection() as connection:
            query = "SELECT shardman.node_of('orders', id), shardman.my_id() FROM orders WHERE id = %s"
            [(owner, asked)] = connection.execute(query, [key]).fetchall()
        nodes |= {owner} - {asked}
    return nodes


eager, lazy = (NodePools("orders", pools, pools[1], seconds) for seconds in (0, 3600))
assert remote_nodes(eager) == remote_nodes(lazy) == set()
assert remote_nodes(NodePools("orders", {2: pools[2]}, pools[1])) == {3}

with psycopg.connect(port=ports[1], user="postgres", autocommit=True) as admin:
    move = "SELECT shardman.move_part(min(part_name), 2) FROM shardman.parts WHERE node_id = 3"
    admin.execute("SELECT shardman.wait_cmd(%s)", admin.execute(move).fetchone())
assert remote_nodes(eager) == set()
assert remote_nodes(lazy) == {2}

for pool in pools.values():
    pool.close()
print("pools: all done")
