// Runs the Node.js example of docs/pools.md, which is the module node_pools.mjs.
// The arguments are the ports of three nodes, with the table orders.
"use strict";

const assert = require("node:assert/strict");
const { NodePools } = require("node_pools.mjs");
const { Pool } = require("pg");

const ports = process.argv.slice(2).map(Number);
const pools = new Map(ports.map((port, at) => [at + 1, new Pool({ port })]));

// The nodes whose rows were read through another node.
async function remoteNodes(chooser) {
  const query = "SELECT shardman.node_of('orders', id) AS owner, shardman.my_id() AS asked FROM orders WHERE id = $1";
  const nodes = new Set();
  for (let key = 1; key <= 40; key++) {
    const [{ owner, asked }] = (await (await chooser.poolFor(key)).query(query, [key])).rows;
    if (owner !== asked) nodes.add(owner);
  }
  return [...nodes];
}

async function main() {
  const [eager, lazy] = [0, 3600].map((seconds) => new NodePools("orders", pools, pools.get(1), seconds));
  assert.deepEqual([await remoteNodes(eager), await remoteNodes(lazy)], [[], []]);
  assert.deepEqual(await remoteNodes(new NodePools("orders", new Map([[2, pools.get(2)]]), pools.get(1))), [3]);

  const admin = new Pool({ port: ports[0], user: "postgres" });
  const move = "SELECT shardman.move_part(min(part_name), 2) AS job FROM shardman.parts WHERE node_id = 3";
  await admin.query("SELECT shardman.wait_cmd($1)", [(await admin.query(move)).rows[0].job]);
  assert.deepEqual([await remoteNodes(eager), await remoteNodes(lazy)], [[], [2]]);

  await Promise.all([admin, ...pools.values()].map((pool) => pool.end()));
  console.log("pools: all done");
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
