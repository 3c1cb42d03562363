//! Draws tables with their distribution and rows, and views and policies on them.

use super::expressions::PARAMETER_TYPES;
use super::marked::unmarked;
use super::scope::{Draw, FIELDS, KEY, Relation, Scope, columns_of, names_of};
use crate::random::Prng;

/// The tables of every layout.
pub const TABLES: [&str; 4] = ["t1", "t2", "t3", "t4"];

/// A role that owns nothing. The role of the sessions is a member of it.
pub const OTHER_ROLE: &str = "guest";

/// What all layouts use. Of the functions the planner inlines one, and cannot see into the others.
pub const OBJECTS: &str = "
    CREATE EXTENSION citext; CREATE TYPE level AS ENUM ('low', 'high'); CREATE DOMAIN whole AS bigint;
    CREATE FUNCTION inlined(x bigint) RETURNS bigint LANGUAGE sql IMMUTABLE RETURN x + 1;
    CREATE FUNCTION opaque(x bigint) RETURNS bigint LANGUAGE plpgsql STABLE AS 'BEGIN RETURN coalesce(x, 2); END';
    CREATE FUNCTION volatile(x bigint) RETURNS bigint LANGUAGE plpgsql AS 'BEGIN RETURN (SELECT x FROM pg_am LIMIT 1); END';
    CREATE FUNCTION relayed(x bigint) RETURNS bigint LANGUAGE plpgsql STABLE AS 'BEGIN RETURN volatile(x); END';
    CREATE FUNCTION negate() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.n := -NEW.n; RETURN NEW; END';
    CREATE FUNCTION make_negative() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.n := -abs(NEW.n); RETURN NEW; END';
    CREATE FUNCTION look() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM FROM pg_am; RETURN coalesce(NEW, OLD); END';
    CREATE SCHEMA tenant";

/// What a superuser creates on each server: a window frame by an offset for a type that has none.
pub const SUPERUSER_OBJECTS: &str = "
    CREATE FUNCTION in_frame(v bool, base bool, size int, sub bool, less bool) RETURNS bool LANGUAGE sql IMMUTABLE
        RETURN in_range(v::int, base::int, size, sub, less);
    ALTER OPERATOR FAMILY bool_ops USING btree ADD FUNCTION 3 (bool, int) in_frame(bool, bool, int, bool, bool)";

/// Drops what a layout has created.
pub const CLEAR: &str =
    "DROP VIEW IF EXISTS v1, v2; DROP TABLE IF EXISTS t1, t2, t3, t4, odd CASCADE";

const TRIGGERS: [(&str, &str); 5] = [
    ("BEFORE INSERT OR UPDATE", "FOR EACH ROW EXECUTE FUNCTION negate()"),
    ("BEFORE INSERT OR UPDATE OR DELETE", "FOR EACH ROW EXECUTE FUNCTION look()"),
    ("AFTER INSERT OR UPDATE OR DELETE", "FOR EACH ROW EXECUTE FUNCTION look()"),
    ("AFTER INSERT OR UPDATE OR DELETE", "EXECUTE FUNCTION look()"),
    ("AFTER {INSERT|UPDATE}", "REFERENCING NEW TABLE AS seen EXECUTE FUNCTION look()"),
];

/// Stands for the options of a table in the distributed schema `tenant`, which has none.
const IN_SCHEMA: &str = "";
const COLOCATED: &str = "distributed_by = 'k', colocate_with = 't1'";
const DISTRIBUTIONS: &[&str] = &[
    COLOCATED,
    IN_SCHEMA,
    IN_SCHEMA,
    "replicated",
    "replicated",
    "replicated",
    "distributed_by = 'k', num_parts = 5",
    "distributed_by = 'k', num_parts = 1",
    "distributed_by = 'id', num_parts = 3",
    "distributed_by = 's', num_parts = 3",
    "distributed_by = 'k, a', num_parts = 4",
    "distributed_by = 'lower(s)', num_parts = 3",
    "distributed_by = 'k', colocate_with = 't1', partition_by = 'id', partition_bounds = '{{minvalue,5},{5,maxvalue}}'",
    "distributed_by = 'k', num_parts = 3, partition_by = 'LIST (id)', partition_bounds = '{{1,2,101},{default}}'",
];
const SPLIT: &str = "SELECT shardman.split_partition(min(part_name), 2) FROM shardman.parts WHERE rel = 't1'::regclass";

/// The values of a row after its id.
const ROW: &str = "{0|1|1|1|2|2|3|4|5|7|NULL}, {0|1|2|3|-1|NULL}, {'a'|'a'|'b'|'A'|'ab'|''|NULL}, {0|1|2.5|-3.25|NULL}, \
                   {'2024-01-01'|'2024-01-03'|'2024-01-08'|NULL}, {true|true|false|NULL}";

/// A statement that sets up a layout.
pub struct Definition {
    pub sql: String,
    /// What follows the statement on a cluster.
    pub options: String,
    /// The relation that statements can read afterwards.
    pub relation: Option<Relation>,
}

impl Definition {
    fn of(sql: String) -> Definition {
        Definition { sql, options: String::new(), relation: None }
    }

    fn of_relation(sql: String, name: &str, is_table: bool) -> Definition {
        let relation = Relation { name: name.to_owned(), fields: FIELDS.to_vec(), is_table };
        Definition { relation: Some(relation), ..Definition::of(sql) }
    }
}

/// Values for the parameters of a statement.
pub fn parameter_values(prng: &mut Prng) -> [String; 4] {
    let choices = [
        "0|1|1|2|3|NULL",
        "0|1|2|5",
        "'a'|'b'|NULL",
        "ARRAY[1, 2]|ARRAY[3, NULL, 3]|ARRAY[1]|ARRAY[]|NULL",
    ];
    let mut draw = Draw::new(prng, 0);
    std::array::from_fn(|at| format!("{}::{}", draw.choose(choices[at]), PARAMETER_TYPES[at]))
}

/// The statement with values in place of its parameters.
pub fn with_values(sql: &str, values: &[String]) -> String {
    (1..)
        .zip(values)
        .fold(sql.to_owned(), |sql, (number, value)| sql.replace(&format!("${number}"), value))
}

/// Creates and fills the [`TABLES`].
pub fn tables(prng: &mut Prng) -> Vec<Definition> {
    let draw = &mut Draw::new(prng, 0);
    let colocated_type = draw.choose("int|bigint");
    let mut definitions = Vec::new();
    for name in TABLES {
        let options = match name {
            "t1" => {
                draw.expand("distributed_by = 'k', num_parts = {2|4|6}", KEY, &Scope::default())
            }
            "t2" => COLOCATED.to_owned(),
            _ => (*draw.prng.pick(DISTRIBUTIONS)).to_owned(),
        };
        let key_type = if name == "t1" || name == "t2" { &colocated_type } else { "{int|bigint}" };
        let keys = match options.contains("partition_by") {
            true => "{|, UNIQUE (id, k)}",
            false => "{|, PRIMARY KEY (id)|, UNIQUE (id, k)|, UNIQUE (id, k)}",
        };
        let (schema, with) = match options == IN_SCHEMA {
            true => ("tenant.", String::new()),
            false => ("", format!(" WITH ({options})")),
        };
        let form = format!(
            "CREATE TABLE {schema}{name} (id int NOT NULL, gone int, k {key_type}, a {{int|smallint}} DEFAULT 3, \
             s {{text|varchar}}, n numeric(12, 2), d date, f bool{keys})"
        );
        let create =
            Definition::of_relation(draw.expand(&form, KEY, &Scope::default()), name, true);
        definitions.push(Definition { options: with, ..create });
        let mut forms = vec![format!("ALTER TABLE {name} DROP gone")];
        if !draw.prng.one_in(12) {
            let rows: Vec<_> =
                (1..=draw.prng.between(3, 12)).map(|id| format!("({id}, {ROW})")).collect();
            forms.push(format!("INSERT INTO {name} VALUES {}", rows.join(", ")));
        }
        let extras = [
            format!("CREATE INDEX ON {name} ({{k|a|k, s|a DESC, id}})"),
            format!("ANALYZE {name}"),
        ];
        forms.extend(extras.into_iter().filter(|_| draw.prng.one_in(2)));
        if draw.prng.one_in(4) {
            let (events, rest) = draw.prng.pick(&TRIGGERS);
            // As on every partitioned table, a row that changes its range fires the trigger twice.
            let rest = match options.contains("partition_by") {
                true => rest.replace("negate()", "make_negative()"),
                false => (*rest).to_owned(),
            };
            forms.push(format!("CREATE TRIGGER fired {events} ON {name} {rest}"));
        }
        definitions.extend(
            forms.iter().map(|form| Definition::of(draw.expand(form, KEY, &Scope::default()))),
        );
    }
    if draw.prng.one_in(6) {
        definitions.push(Definition { options: SPLIT.to_owned(), ..Definition::of(String::new()) });
    }
    definitions.extend(for_rare_statements(&colocated_type));
    definitions
}

fn for_rare_statements(key_type: &str) -> [Definition; 2] {
    let odd = Definition::of(format!(
        "CREATE TABLE odd (k {key_type}, c1 int, word citext, tags int[], drawn int DEFAULT floor(random()), \
         twice int GENERATED ALWAYS AS (c1 * 2) STORED, CONSTRAINT odd_key UNIQUE (k, c1))"
    ));
    let rest = "INSERT INTO odd VALUES (1, 1, 'a'), (1, 2, 'A'), (2, 3, 'a'), (3, 4, 'b');
        CREATE VIEW ruled AS SELECT id, k FROM t1;
        CREATE RULE put AS ON INSERT TO ruled DO INSTEAD INSERT INTO odd VALUES (NEW.k, NEW.id + 10);
        CREATE RULE copy AS ON UPDATE TO ruled DO INSTEAD INSERT INTO odd SELECT k, id + 10 FROM t2 WHERE (id, k) = (OLD.id, OLD.k);
        CREATE RULE take AS ON DELETE TO ruled DO INSTEAD DELETE FROM odd WHERE k = OLD.k";
    [Definition { options: format!(" WITH ({COLOCATED})"), ..odd }, Definition::of(rest.to_owned())]
}

/// Views, a policy and renamed columns for the tables of `scope`. PostgreSQL may reject some of them.
pub fn views_and_policies(prng: &mut Prng, scope: &Scope) -> Vec<Definition> {
    let values = parameter_values(prng);
    let mut definitions = Vec::new();
    for (name, is_updatable) in [("v1", true), ("v2", false)] {
        let draw = &mut Draw::new(prng, 1);
        let options = draw.choose("|| WITH (security_barrier)| WITH (security_invoker)");
        let query = if is_updatable {
            let table = *draw.prng.pick(&TABLES);
            let condition = draw.condition((&[], &[]), &scope.over(&columns_of(table, &FIELDS)));
            format!(
                "SELECT * FROM {table} WHERE id % 2 = 0 OR {condition}{}",
                draw.choose("|| WITH CHECK OPTION")
            )
        } else {
            draw.query(&FIELDS, scope)
        };
        let sql = format!("CREATE VIEW {name} ({}){options} AS {query}", names_of(&FIELDS));
        definitions.push(Definition::of_relation(sql, name, is_updatable));
    }
    if prng.one_in(3) {
        let table = *prng.pick(&TABLES);
        let mut rows = scope.over(&columns_of(table, &FIELDS));
        rows.relations.retain(|it| it.name != table);
        let condition = Draw::new(prng, 1).condition((&[], &[]), &rows);
        let forced = if prng.one_in(4) { "NO FORCE" } else { "FORCE" };
        definitions.push(Definition::of(format!(
            "CREATE POLICY visible ON {table} USING (id % 3 = 0 OR id >= 100 OR {condition}); \
             ALTER TABLE {table} ENABLE ROW LEVEL SECURITY, {forced} ROW LEVEL SECURITY"
        )));
    }
    // Stored queries keep the former names. Two columns swap theirs, so that a mistake gives a wrong answer.
    for relation in ["TABLE t4", "VIEW v1", "VIEW v2"].into_iter().filter(|_| prng.one_in(4)) {
        let steps = ["k TO former_k", "a TO k", "former_k TO a"]
            .map(|it| format!("ALTER {relation} RENAME {it}"));
        definitions.push(Definition::of(steps.join("; ")));
    }
    definitions.push(Definition::of(format!(
        "GRANT ALL ON ALL TABLES IN SCHEMA public, tenant TO {OTHER_ROLE}"
    )));
    definitions.iter_mut().for_each(|it| it.sql = with_values(&unmarked(&it.sql), &values));
    definitions
}
