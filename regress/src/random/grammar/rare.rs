//! Statements whose shape the grammar would draw too seldom, or that need special objects.
//!
//! In a form `@` stands for any table, and expressions read the columns of the alias `r`.

use super::scope::{Draw, FIELDS, KEY, Scope, columns_of};

const QUERIES: &[&str] = &[
    "SELECT {x} FROM @ AS r WHERE r.k = 1 AND {b} UNION ALL SELECT {constant} FROM t2 WHERE k = 2",
    "SELECT r.id FROM @ AS r WHERE {b} ORDER BY r.id{direction} LIMIT 2 FOR UPDATE SKIP LOCKED",
    "SELECT r.id, {x} FROM @ AS r JOIN @ AS o USING (k) WHERE {k = 1|true} AND {b} FOR {UPDATE|SHARE}",
    "SELECT r.id FROM @ AS r WHERE r.{k|a} = ANY ('#array'::int[]) AND {b}",
    "SELECT r.id FROM @ AS r WHERE {i} {compare} (SELECT {sum|max|min}(o.a) FROM @ AS o WHERE o.{id|k|a} = r.{k|a})",
    "SELECT r.id, o.id FROM @ AS r JOIN @ AS o USING (k) WHERE o.cmax IS NOT NULL AND {k = 1|true} AND {b}",
    "SELECT c1, r.id FROM odd {INNER|FULL} JOIN odd AS o USING (k, c1) JOIN @ AS r USING (k) WHERE {k = 1|true} AND {b}",
    "SELECT r.id, j.v FROM @ AS r, jsonb_to_record(jsonb_build_object('v', {i})) AS j (v int) WHERE {r.k = 1|true}",
    "SELECT ROW(r.id, {x}) FROM @ AS r WHERE {r.k = 1|true} AND {b}",
    "SELECT to_tsquery('simple', 'a' || r.id), r.d::text, concat({x}) FROM @ AS r WHERE {r.k = 1|true}",
    "SELECT 'int4'::regtype, {i} FROM @ AS r WHERE r.k = 1 UNION SELECT 'text'::regtype, id FROM t1 WHERE k = 1",
    "SELECT count(*), min(r.id) FROM @ AS r JOIN odd USING (k) WHERE {k = 1|true} GROUP BY odd.word",
    "SELECT sum({i}) OVER w, rank() OVER (w ORDER BY {x}) FROM @ AS r WHERE {b} WINDOW w AS (PARTITION BY {key})",
    "SELECT r.id, v.* FROM @ AS r, (VALUES ('low'::level), ('high')) AS v WHERE {r.k = 1|true} AND {b}",
    "SELECT r.id, v.* FROM (VALUES ('low'::level, 'high'::level), ('high', NULL)) AS v (x, y) {LEFT|INNER} JOIN @ AS r \
     ON {v.x < v.y|ARRAY[v.x] > ARRAY[v.y]|CASE WHEN r.f THEN v.x ELSE v.y END < v.y} OR r.k = 1",
    "SELECT r.id, v.* FROM @ AS r, LATERAL (VALUES (volatile(1)), ({i})) AS v WHERE {r.k = 1|true}",
    "SELECT max(q.name) FROM (SELECT k, current_user::text || {t} AS name FROM @ AS r) AS q WHERE {k = 1|true}",
    "SELECT r.a + opaque(1), count(*) FROM @ AS r WHERE {r.k = 1|true} GROUP BY ROLLUP (r.a + opaque(1))",
    "SELECT r.a + length(current_user), count(*) FROM @ AS r WHERE r.k = 1 GROUP BY CUBE (1)",
    "SELECT r.id, m.amname FROM @ AS r JOIN pg_am AS m ON length(m.amname) = {key} WHERE {b}",
    "SELECT count(*) FROM odd JOIN odd AS o USING (k, word) WHERE {k = 1|true}",
    "SELECT r.a, r.a, count(*) FROM @ AS r WHERE {r.k = 1|true} GROUP BY ROLLUP ({1|2})",
    "SELECT r.id, o.id FROM @ AS r, @ AS o WHERE r.a = o.a AND {i} = (SELECT max(k) FROM @) + {1|$1}",
    "SELECT q.k FROM (SELECT r.k, 1 / (r.id - r.id) FROM @ AS r WHERE {b} {LIMIT 99|OFFSET 0|ORDER BY 1}) AS q",
    "SELECT q.v FROM (SELECT {x} AS v, sum(1 / (r.id - r.id)) FROM @ AS r GROUP BY 1) AS q",
    "SELECT r.* FROM (SELECT k, a FROM @ {UNION|UNION ALL|INTERSECT} SELECT {k|id}, a FROM @) AS r WHERE r.{k|a} {compare} {1|2|$1}",
    "SELECT r.* FROM (SELECT {|DISTINCT ON (k)} k, sum(id) OVER (PARTITION BY {k|k, a, id|a}) FROM @ ORDER BY 1, 2) AS r WHERE r.k {compare} {1|$2}",
    "SELECT {int4out(r.id)|NULL::void} FROM @ AS r WHERE r.k = 1",
    "SELECT r.id, count(*) OVER (ORDER BY r.f RANGE {0|1} PRECEDING) FROM @ AS r WHERE {r.k = 1|true}",
    "SELECT count(*) FROM @ AS r JOIN (SELECT 1 AS k, EXISTS (SELECT max(o.a)) FROM @ AS o) AS q USING (k), t1 WHERE t1.a = r.a",
    "SELECT r.id, q.* FROM @ AS r {INNER|LEFT|RIGHT|FULL} JOIN (SELECT a, count(*) FROM @ GROUP BY a) AS q \
     {USING (a)|ON q.a = r.a AND r.a > 0|ON q.a = r.id} WHERE {r.a|q.a|r.id} {= 1|< $1|IN (0, 2)|IS NULL|IS NOT NULL}",
    "SELECT r.id, o.id FROM (SELECT {min|max}(id), {1|max(k)} FROM @) AS q (id, k) {LEFT|LEFT|INNER} JOIN \
     (t1 AS r JOIN {t1|t2|@} AS o ON r.k = o.k) ON r.id = q.id AND {r.k = q.k|true} ORDER BY q.id + {r.a|o.a|r.n}",
    "SELECT {r::text|r::text || count(*)|min(r::text) OVER ()|unnest(ARRAY[r::text])} FROM @ AS r WHERE {b} \
     GROUP BY {r|r::text|r, r.k|r::text, r.a} HAVING {true|length(r::text) > count(*)}",
    "WITH w AS (TABLE @) SELECT r.id, o.id FROM w AS r JOIN w AS o USING (k) WHERE {b}",
    "WITH w AS (VALUES (1), (2)) SELECT count({x}), (SELECT count(*) FROM w) FROM @ AS r",
    "WITH RECURSIVE w (v) AS (SELECT {1|2}::bigint UNION ALL SELECT r.k FROM w JOIN @ AS r ON r.id = w.v AND {b}) \
     {|SEARCH DEPTH FIRST BY v SET o|SEARCH BREADTH FIRST BY v SET o} CYCLE v SET seen USING path TABLE w",
];

const WRITES: &[&str] = &[
    "UPDATE odd SET twice = DEFAULT WHERE {k = 1|c1 > 2}",
    "INSERT INTO odd (k, c1) SELECT r.k, r.id + 10 FROM @ AS r WHERE {r.k = 1|true} AND {b}",
    "INSERT INTO odd (k, c1) VALUES ({1|2}, {1|7}) ON CONFLICT {ON CONSTRAINT odd_key|(k, c1 int4_ops)} DO NOTHING",
    "INSERT INTO @ (id, k) SELECT generate_series(100, 102), {1|$1}",
    "INSERT INTO @ (id, k) VALUES (generate_series(100, 102), {1|$1})",
    "INSERT INTO @ (id, k, a) VALUES (100, 1, volatile(1)), (101, {1|2}, {volatile(2)|DEFAULT})",
    "INSERT INTO @ (id, k) SELECT r.id + 100, {key} FROM @ AS r WHERE r.k = 1",
    "INSERT INTO @ (id, k) VALUES (100, (SELECT {1|max(k) FROM t2 WHERE k = 1}))",
    "INSERT INTO odd (k, c1, tags[1]) VALUES (1, 10, 1), ({1|2}, 11, 2)",
    "INSERT INTO odd (k, c1, drawn) VALUES (1, 10, {volatile|relayed}(1)), (1, 11, 2)",
    "INSERT INTO odd (k, c1) SELECT 1, v FROM (VALUES ({volatile|relayed}(10)), (11)) AS s (v)",
    "INSERT INTO odd (k, c1) SELECT {1|k}, id + 10 FROM t1 WHERE {k = 1|true}",
    "INSERT INTO @ (id, k, a) SELECT r.id + 100, r.k, {floor(random())|r.a} FROM @ AS r",
    "UPDATE @ AS r SET (k, a, s, f) = (SELECT r.k, {i}, {t}, {b}) WHERE r.k = 1",
    "UPDATE @ AS r SET (id, a) = (SELECT r.id + 102, {i}) WHERE r.k = 1",
    "UPDATE @ AS r SET id = 300, a = 1, s = 'a', n = 1, d = NULL, f = true WHERE r.id = 1",
    "MERGE INTO odd USING (VALUES (1, 'A'::citext), (2, 'c')) AS s (k, word) ON odd.k = s.k WHEN MATCHED THEN UPDATE SET word = s.word",
    "MERGE INTO @ AS r USING (SELECT DISTINCT ON (k) k FROM @) AS s ON r.k = s.k WHEN NOT MATCHED THEN INSERT VALUES (100 + s.k, s.k)",
    "MERGE INTO @ AS r USING (VALUES (1)) AS v (k) ON r.k = v.k WHEN MATCHED THEN UPDATE SET (id, a) = (SELECT r.id + 100, {i})",
    "MERGE INTO t2 AS r USING t1 AS o ON (r.k, r.id) = (o.k, o.id) AND r.a IN (VALUES (floor(random())), (1)) WHEN MATCHED THEN DELETE",
    "MERGE INTO t1 AS r USING (SELECT DISTINCT k FROM @) AS s ON r.k = s.k AND r.k {compare} {1|$1} \
     WHEN MATCHED THEN UPDATE SET a = (SELECT {i} % 3) WHEN NOT MATCHED THEN INSERT VALUES (100 + coalesce(s.k, 9), s.k)",
    // PostgreSQL 15 and 16 reject this one.
    "MERGE INTO t1 AS r USING (VALUES (1), (2)) AS s (k) ON r.k = s.k WHEN NOT MATCHED BY SOURCE AND {b} THEN DELETE",
    "INSERT INTO ruled SELECT r.id, r.k FROM @ AS r WHERE {b}",
    "DELETE FROM ruled WHERE k {compare} {1|$1}",
    "UPDATE ruled SET id = 0 WHERE k {compare} {1|$1}",
    "UPDATE @ AS r SET a = {volatile(2)|floor(random())} WHERE {b}",
    "MERGE INTO odd USING (VALUES (1), (2)) AS s (k) ON odd.k = s.k WHEN MATCHED THEN UPDATE SET twice = DEFAULT",
    "MERGE INTO @ AS r USING (VALUES (volatile(1)), (2)) AS s (k) ON r.k = s.k WHEN MATCHED AND {b} THEN DELETE",
    "MERGE INTO @ AS r USING @ AS s JOIN @ AS o USING (id) ON r.k = s.k AND r.id = s.id WHEN MATCHED AND {b} THEN DELETE",
    "MERGE INTO @ AS r USING (SELECT id FROM @ {ORDER BY id LIMIT 3|LIMIT 100}) AS s ON r.k = s.id WHEN MATCHED AND {b} THEN DELETE",
    "MERGE INTO @ AS r USING (SELECT v, {-v|(SELECT -v)} AS w FROM (VALUES (1), (2)) AS x (v)) AS s \
     ON r.id = s.v AND r.k = {1|s.v} AND r.id < 3 \
     WHEN MATCHED THEN UPDATE SET id = r.id + {0|100}, a = {s.w|(SELECT r.a + s.v)|(s.v IN (SELECT 1))::int|(SELECT 1)} \
     WHEN NOT MATCHED THEN {DO NOTHING|INSERT VALUES (200 + s.v, s.v)}",
    "MERGE INTO odd USING @ AS r ON odd.k = r.k AND odd.c1 = r.id WHEN NOT MATCHED THEN INSERT VALUES (r.k, r.id)",
];

/// Statements beyond a limit of the planners, each of which takes as long as a hundred others.
const LONG_QUERIES: &[&str] = &[
    "SELECT #sums FROM t1",
    "SELECT r.id FROM @ AS r WHERE {key} {=|=|<>} ANY (ARRAY[#numbers]) AND {b}",
];
const LONG_WRITES: &[&str] = &["INSERT INTO t1 (id, k) VALUES #rows"];

impl Draw<'_> {
    /// A query or a write of a rare shape.
    pub fn rare_statement(&mut self, writes: bool, scope: &Scope) -> String {
        let (queries, writing) =
            if self.prng.one_in(500) { (LONG_QUERIES, LONG_WRITES) } else { (QUERIES, WRITES) };
        let mut form = (*self.prng.pick(if writes { writing } else { queries })).to_owned();
        let tables: Vec<_> = scope.relations.iter().filter(|it| it.is_table).collect();
        while form.contains('@') {
            form = form.replacen('@', &self.prng.pick(&tables).name, 1);
        }
        with_long_lists(self.expand(&form, KEY, &scope.over(&columns_of("r", &FIELDS))))
    }
}

/// Replaces `#name` by a list that is longer than a limit of the planners.
fn with_long_lists(text: String) -> String {
    if !text.contains('#') {
        return text;
    }
    let list = |count: usize, item: &str| {
        Vec::from_iter((2..2 + count).map(|n| item.replace('N', &n.to_string()))).join(", ")
    };
    text.replace("#numbers", &list(510, "N"))
        .replace("#array", &format!("{{{}}}", list(510, "N")))
        .replace("#rows", &list(510, "(N00, 1)"))
        .replace("#sums", &list(835, "min(id + N) + max(id + N)"))
}
