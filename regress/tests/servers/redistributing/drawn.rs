//! Drawn keys, foreign keys and writes, while jobs give the tables drawn partitions, beside ordinary tables.

use std::thread;

use anyhow::Context;
use regress::TestCluster;
use regress::random::Prng;

use super::nothing_is_left;
use crate::twins::Twins;

const ROWS: &str =
    "SELECT ARRAY(SELECT p::text FROM p ORDER BY id), ARRAY(SELECT c::text FROM c ORDER BY id)";

/// As CREATE INDEX and ON CONFLICT name them.
const KEYS: &[&str] = &["(v)", "(v, code)", "((v % 20))", "(v) WHERE code > 10", "(abs(v - code))"];
const ACTIONS: &[&str] = &[
    "",
    "ON DELETE CASCADE",
    "ON DELETE SET NULL",
    "ON UPDATE CASCADE",
    "DEFERRABLE INITIALLY DEFERRED",
];
/// No statement assigns to `id` or `home`.
const CHANGES: &[&str] = &[
    "ALTER TABLE $t SET (num_parts = 2)",
    "ALTER TABLE $t SET (num_parts = 4)",
    "ALTER TABLE $t SET (distributed_by = 'home')",
    "ALTER TABLE $t SET (distributed_by = 'id')",
    "ALTER TABLE $t SET (distributed_by = '(home + id)')",
    "SELECT shardman.split_partition(max(part_name), 3) FROM shardman.parts WHERE rel = '$t'::regclass",
];

fn write(prng: &mut Prng, key: &str) -> String {
    let table = prng.pick(&["p", "c"]);
    let [id, home, code, v] = [40, 5, 30, 40].map(|most| prng.below(most));
    let row = format!("({id}, {home}, {code}, {v})");
    match prng.below(9) {
        0 | 1 => format!("INSERT INTO {table} VALUES {row}"),
        2 => format!(
            "INSERT INTO {table} VALUES {row}, ({v}, 0, {code}, {id}) ON CONFLICT DO NOTHING RETURNING id"
        ),
        3 => format!(
            "INSERT INTO {table} VALUES {row} ON CONFLICT (id) DO UPDATE SET v = excluded.v RETURNING *"
        ),
        4 => format!(
            "INSERT INTO p VALUES {row} ON CONFLICT {key} DO UPDATE SET code = excluded.code RETURNING *"
        ),
        5 => format!("UPDATE {table} SET code = {code} WHERE id = {id}"),
        6 => format!("UPDATE p SET v = {v} WHERE code = {code}"),
        7 => format!("DELETE FROM {table} WHERE code = {code}"),
        _ => format!("SELECT c.id, p.v FROM c JOIN p USING (code) WHERE p.id = {id} ORDER BY 1"),
    }
}

fn compare(seeds: std::ops::Range<u64>) -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let (mut twins, asking) = (Twins::on(&cluster)?, cluster.session(2)?);
    for seed in seeds {
        let prng = &mut Prng::new(seed);
        let (key, action) = (prng.pick(KEYS), prng.pick(ACTIONS));
        println!("seed {seed}: {key}, {action}");
        for (table, code) in
            [("p", "UNIQUE".to_owned()), ("c", format!("REFERENCES p (code) {action}"))]
        {
            let create = format!(
                "CREATE TABLE {table} (id int PRIMARY KEY, home int, code int {code}, v int)"
            );
            twins.create(&create, "distributed_by = 'id', num_parts = 2")?;
        }
        twins.compare(&[&format!("CREATE UNIQUE INDEX ON p {key}")], ROWS)?;
        for table in ["p", "c", "p"] {
            let change = prng.pick(CHANGES).replace("$t", table);
            println!("{change}");
            thread::scope(|scope| {
                let job = scope.spawn(|| asking.run(&change));
                while !job.is_finished() {
                    twins.nodes.rotate_left(1);
                    twins.compare(&[&write(prng, key)], ROWS)?;
                }
                job.join().expect("no panic").with_context(|| format!("seed {seed}"))
            })?;
        }
        twins.compare(&[&write(prng, key)], ROWS)?;
        twins.compare(&["DROP TABLE p, c"], "SELECT")?;
    }
    nothing_is_left(&cluster)
}

#[test]
fn keys_hold_as_on_one_server_while_partitions_change() -> anyhow::Result<()> {
    compare(1..2)
}

#[test]
#[ignore = "takes minutes"]
fn many_keys_hold_while_partitions_change() -> anyhow::Result<()> {
    compare(2..22)
}
