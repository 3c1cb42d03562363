//! Transactions run on the node of their first key.

use std::time::Duration;

use anyhow::ensure;
use regress::{Gateway, eventually, jobs, key_on_node};

use super::{begin_with, node_of, scene, teach};

/// The types of a table's distribution columns, and values for them.
fn keys() -> Vec<(&'static [&'static str], Vec<String>)> {
    let numbers = ["0", "1", "-1", "77", "-32768", "'12'"].map(String::from);
    let large = ["4294967296", "-4294967297", "9223372036854775807"].map(String::from);
    let texts = (0..27).map(|length| format!("'{}'", &"the quick brown fox jumps over"[..length]));
    let uuids = (0..8).map(|it| format!("'A0EEBC99-9C0B-4EF8-BB6D-6BB9BD380A1{it}'"));
    vec![
        (&["smallint"], numbers.to_vec()),
        (&["bigint"], [&numbers[..], &large].concat()),
        (&["varchar(40)"], texts.chain(["'it''s'".into(), "'Überweisung'".into()]).collect()),
        (&["uuid"], uuids.collect()),
        (&["int", "text"], (0..9).map(|it| format!("{it}, 'k{}'", it * it)).collect()),
    ]
}

#[test]
fn transactions_go_to_the_node_of_their_first_key_and_follow_a_move() -> anyhow::Result<()> {
    let (cluster, _) = scene(3, 2)?;
    let direct = cluster.session(1)?;
    for (number, (types, _)) in keys().iter().enumerate() {
        let names = ["a", "b"][..types.len()].join(", ");
        let columns: Vec<_> =
            types.iter().zip(["a", "b"]).map(|(kind, name)| format!("{name} {kind}")).collect();
        let options = format!("distributed_by = '{names}', num_parts = 7");
        direct.run(&format!("CREATE TABLE t{number} ({}) WITH ({options})", columns.join(", ")))?;
    }
    let gateway = Gateway::start(&cluster, &[])?;
    let client = gateway.session()?;
    for (number, (types, values)) in keys().iter().enumerate() {
        let names = ["a", "b"][..types.len()].join(", ");
        let forms = [
            format!("INSERT /* 5 */ INTO t{number} VALUES (?)"),
            format!("SELECT 'x', 3 FROM t{number} WHERE ({names}) = (?)"),
        ];
        for form in forms {
            // A statement that the gateway has not seen runs on the first node.
            ensure!(node_of(&client, &form.replace('?', &values[0]))? == 1);
            for value in values {
                let owner =
                    direct.integer(&format!("SELECT shardman.node_of('t{number}', {value})"))?;
                let statement = form.replace('?', value);
                ensure!(node_of(&client, &statement)? == owner, "{statement}");
            }
        }
    }

    direct.run(
        "CREATE PROCEDURE p(other int, key int) LANGUAGE sql AS 'SELECT';
         SELECT shardman.distribute_function('p(int, int)', 'key', colocate_with => 't')",
    )?;
    client.run("CALL p(0, 0)")?;
    let prepared = "SELECT v FROM t WHERE v <> $1 AND k = $2";
    client.integers_with(prepared, &[0, 0])?;
    for node in 1..=3 {
        let key = key_on_node(&cluster, "t", node)?;
        ensure!(node_of(&client, &format!("CALL p(1, {key})"))? == i64::from(node));
        // The driver prepares the statement within the transaction, and sends binary values.
        client.run("BEGIN")?;
        ensure!(client.integers_with(prepared, &[0, key as i32])? == [key as i32]);
        ensure!(client.integer("SELECT shardman.my_id()")? == i64::from(node));
        client.run("COMMIT")?;
    }

    let key = key_on_node(&cluster, "t", 2)?;
    teach(&client)?;
    let admin = cluster.superuser(1)?;
    let part = admin.value(&format!(
        "SELECT p.part_name FROM shardman.parts AS p JOIN shardman.part_bounds AS b USING (rel, pnum)
         WHERE rel = 't'::regclass AND satisfies_hash_partition('t'::regclass, b.modulus, b.remainder, {key})"
    ))?;
    jobs::succeeded(&cluster, admin.integer(&format!("SELECT shardman.move_part('{part}', 3)"))?)?;
    eventually("the gateway follows the move", Duration::from_secs(60), || {
        let node = begin_with(&client, key)?;
        client.run("COMMIT")?;
        Ok((node == 3).then_some(()))
    })
}
