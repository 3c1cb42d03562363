//! Writes whose outcome does not depend on the order of rows: no row takes a key that another one gives up.

use super::schema::TABLES;
use crate::random::Prng;

/// The statements of a transaction that has the savepoint `s`.
pub fn transaction(prng: &mut Prng) -> Vec<String> {
    // Each step is greater than the sum of those before it, so that it leads to unused values.
    let mut all = Vec::from_iter((0..8).map(|at| statement(prng, 1000 << at)));
    all.push("SET CONSTRAINTS ALL IMMEDIATE".to_owned());
    all
}

/// A statement whose new values are about `step` greater than the old ones.
pub fn statement(prng: &mut Prng, step: usize) -> String {
    let table = TABLES[prng.below(6).saturating_sub(2)];
    let (rows, k, code) = (condition(prng), 1 + prng.below(9), 1 + prng.below(16));
    let returning = *prng.pick(&["", " RETURNING t.*"]);
    let new = format!("({k}, {step}, {step}, 1, {})", prng.pick(&[0, 0, -5]));
    let set = assignment(prng, step);
    match prng.below(19) {
        0 => (*prng.pick(&["SAVEPOINT s", "ROLLBACK TO s"])).to_owned(),
        1 => format!("SET CONSTRAINTS ALL {}", prng.pick(&["DEFERRED", "IMMEDIATE"])),
        2 if prng.one_in(2) => format!("INSERT INTO {table} AS t VALUES {new}{returning}"),
        2 => format!("INSERT INTO {table} AS t SELECT k, n + {step}, code + {step}, up, v - 5 FROM {table} AS t WHERE {rows}{returning}"),
        3 => format!("DELETE FROM {table} AS t WHERE {rows}{returning}"),
        4 => format!("UPDATE {table} AS t SET k = {k}, n = {step} WHERE code = {code}{returning}"),
        5 => format!("UPDATE {table} AS t SET {set} FROM generate_series(1, 2) WHERE {rows}{returning}"),
        6 => format!("WITH w AS (UPDATE {table} AS t SET {set} WHERE {rows} RETURNING t.k) SELECT count(*) FROM w"),
        7 => format!("WITH w AS (INSERT INTO ca VALUES ({step}, {step}, {step}, 1, 0)) INSERT INTO cb VALUES ({step}, 1, {step}, {step}, 0)"),
        8 | 9 => format!(
            "MERGE INTO {table} AS t USING generate_series({code}, 17, {}) AS s ON t.code = s
                WHEN MATCHED AND {rows} THEN {} WHEN MATCHED THEN UPDATE SET {set}
                WHEN NOT MATCHED THEN INSERT VALUES ({k}, {step} + 100 + s, {step} + 100 + s, NULL, 0)",
            1 + prng.below(4),
            prng.pick(&["DELETE", "DO NOTHING"])
        ),
        13 | 14 => format!("UPDATE {table} AS t SET {set} WHERE t.k IN (SELECT {} FROM {}) AND {rows}{returning}", prng.pick(&["k", "code"]), prng.pick(&TABLES)),
        10..=12 => {
            // The last table's other key may be deferrable.
            let (arbiter, columns) = match table == TABLES[3] || prng.one_in(2) {
                true => (format!("ON CONSTRAINT {table}_code"), format!("k + {step}, n, code")),
                false => ("(k, n)".to_owned(), format!("k, n, code + {step}")),
            };
            let action = match prng.below(5) {
                0 => "NOTHING".to_owned(),
                1 => "UPDATE SET k = excluded.k, v = excluded.v".to_owned(),
                _ => format!("UPDATE SET {set} WHERE {}", condition(prng)),
            };
            format!("INSERT INTO {table} AS t SELECT {columns}, up, 0 FROM {table} AS t WHERE {rows} AND k > 0 UNION ALL VALUES {new}
                         ON CONFLICT {arbiter} DO {action}{returning}")
        }
        _ => format!("UPDATE {table} AS t SET {set} WHERE {rows}{returning}"),
    }
}

fn condition(prng: &mut Prng) -> String {
    match prng.below(5) {
        0 => "true".to_owned(),
        1 => format!("t.k = {}", 1 + prng.below(8)),
        2 => format!("t.k % 3 = {}", prng.below(3)),
        3 => "t.n = 2".to_owned(),
        _ => format!("t.code > {}", 8 + prng.below(8)),
    }
}

fn assignment(prng: &mut Prng, step: usize) -> String {
    match prng.below(9) {
        0 => format!("n = t.n + {step}"),
        1 => format!("code = t.code + {step}"),
        2 => format!("v = {}, n = t.n + {step}", prng.pick(&[-5, -5, 89])),
        3 => format!("k = t.k + {step}, code = t.code + {step}"),
        4 => format!("k = t.k + {step}, up = NULL"),
        5 => "k = t.k, v = t.v + 1".to_owned(),
        _ => format!("k = t.k + {step}"),
    }
}
