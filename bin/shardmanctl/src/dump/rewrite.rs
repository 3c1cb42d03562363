//! Rewrites pg_dump's output for one node into statements for a plain server or a new cluster.

use std::collections::HashMap;

use anyhow::{Context, bail};
use cluster::sql_text::literal;

use super::plan::{Plan, ReplicatedTable, ShardedTable};
use super::statements::{Edit, Statement, edited, statements};
use super::unique;

/// Where the dump is to be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// One PostgreSQL server without the extension.
    Plain,
    /// A cluster: sharded tables are sharded again.
    Cluster,
}

/// pg_dump's sections `pre-data` and `post-data`.
#[derive(Debug, PartialEq, Eq)]
pub struct Schema {
    pub before_rows: String,
    pub after_rows: String,
}

/// Rewrites the definitions of managed tables for `target`; every other byte stays as it is. Fails if a table of the
/// plan is not in the schema.
pub fn rewrite(schema: &Schema, plan: &Plan, target: Target) -> anyhow::Result<Schema> {
    let (before, after) = (statements(&schema.before_rows)?, statements(&schema.after_rows)?);
    let replicated = plan.replicated.iter().filter(|_| target == Target::Cluster);
    let mut rewriter = Rewriter {
        target,
        sharded: plan.tables.iter().map(|table| (table.name.as_str(), table)).collect(),
        replicated: replicated.map(|table| (table.name.as_str(), table)).collect(),
        keys: HashMap::new(),
        roots: HashMap::new(),
    };
    let mut later = unique::without_triggers(&after);
    for statement in &after {
        later.extend(rewriter.take_primary_key(statement));
        later.extend(rewriter.without_only(statement));
    }
    let created: HashMap<_, _> = before.iter().filter_map(created_table).collect();
    let planned = rewriter.sharded.keys().chain(rewriter.replicated.keys());
    if let Some(name) = planned.filter(|name| !created.contains_key(**name)).min() {
        bail!("pg_dump wrote no definition of table {name}, so the dump would lack it");
    }
    let mut earlier = Vec::new();
    for statement in &before {
        if is_about_the_extension(statement) || target == Target::Plain && is_own_right(statement) {
            earlier.push(statement.remove());
        } else if let Some((name, open)) = created_table(statement) {
            let edits = rewriter.create_table(statement, &name, open);
            earlier.extend(edits.with_context(|| format!("unexpected definition of {name}"))?);
        } else if target == Target::Cluster
            && let Some(edits) = logged_at_first(statement, plan)
        {
            earlier.extend(edits);
        } else {
            earlier.extend(rewriter.without_only(statement));
        }
    }
    Ok(Schema {
        before_rows: edited(&schema.before_rows, earlier),
        after_rows: edited(&schema.after_rows, later),
    })
}

fn is_about_the_extension(statement: &Statement<'_>) -> bool {
    ["CREATE EXTENSION IF NOT EXISTS shardman", "COMMENT ON EXTENSION shardman"]
        .iter()
        .any(|words| statement.after(0, words).is_some())
}

/// Whether `statement` grants or revokes a privilege on the extension's schema or on an object in it.
fn is_own_right(statement: &Statement<'_>) -> bool {
    // One word for the kind of the object stands between ON and the name.
    matches!(statement.token(0), "GRANT" | "REVOKE")
        && statement.find(1, "ON").is_some_and(|on| statement.token(on + 2) == "shardman")
}

/// Makes a managed sequence unlogged only after its creation, since one that is created unlogged is local to one node.
fn logged_at_first(statement: &Statement<'_>, plan: &Plan) -> Option<[Edit; 2]> {
    let (name, _) = statement.table(statement.after(0, "CREATE UNLOGGED SEQUENCE")?)?;
    let alter =
        statement.append(statement.last(), format!("\nALTER SEQUENCE {name} SET UNLOGGED;"));
    plan.sequences.contains(&name).then(|| [statement.remove_token(1), alter])
}

/// The table that a statement creates, and the index after its name.
fn created_table(statement: &Statement<'_>) -> Option<(String, usize)> {
    let name = statement.after(0, "CREATE TABLE");
    statement.table(name.or_else(|| statement.after(0, "CREATE UNLOGGED TABLE"))?)
}

struct Rewriter<'a> {
    target: Target,
    sharded: HashMap<&'a str, &'a ShardedTable>,
    /// The replicated tables by name. Empty for a plain server, where they are ordinary tables.
    replicated: HashMap<&'a str, &'a ReplicatedTable>,
    /// `CONSTRAINT … PRIMARY KEY …` of each replicated table that has one.
    keys: HashMap<String, &'a str>,
    /// The first table of each colocation group.
    roots: HashMap<i64, &'a str>,
}

impl<'a> Rewriter<'a> {
    /// A replicated table gets its primary key with CREATE TABLE, before its rows are loaded.
    fn take_primary_key(&mut self, statement: &Statement<'a>) -> Option<Edit> {
        let (table, add) = statement.table(statement.after(0, "ALTER TABLE ONLY")?)?;
        statement.after(statement.after(add, "ADD CONSTRAINT")? + 1, "PRIMARY KEY")?;
        self.replicated.get(table.as_str())?;
        self.keys.insert(table, statement.text(add + 1..statement.last()));
        Some(statement.remove())
    }

    /// Removes ONLY. pg_dump creates keys and indexes on a partitioned table alone and then attaches those of its
    /// partitions, but this dump has none to attach.
    fn without_only(&self, statement: &Statement<'_>) -> Option<Edit> {
        let on_index = || {
            let name = statement.after(0, "CREATE INDEX");
            let name = name.or_else(|| statement.after(0, "CREATE UNIQUE INDEX"))?;
            statement.after(name + 1, "ON ONLY")
        };
        let at = statement.after(0, "ALTER TABLE ONLY").or_else(on_index)?;
        let (table, _) = statement.table(at)?;
        self.sharded.contains_key(table.as_str()).then(|| statement.remove_token(at - 1))
    }

    /// Rewrites CREATE TABLE. `None` if a managed table's statement does not have the form that pg_dump gives it.
    fn create_table(
        &mut self,
        statement: &Statement<'_>,
        name: &str,
        open: usize,
    ) -> Option<Vec<Edit>> {
        if let Some(table) = self.sharded.get(name).copied() {
            return Some(vec![self.create_sharded(statement, table, open)?]);
        }
        match self.replicated.get(name) {
            Some(table) => self.create_replicated(statement, table, open),
            None => Some(Vec::new()),
        }
    }

    /// Replaces `PARTITION BY HASH (…)`, the last clause of a sharded table.
    fn create_sharded(
        &mut self,
        statement: &Statement<'_>,
        table: &'a ShardedTable,
        open: usize,
    ) -> Option<Edit> {
        let clause = statement.find(open, "PARTITION BY HASH")?;
        let close = statement.closing(clause + 3).filter(|it| it + 1 == statement.last())?;
        let mut options = Vec::new();
        if self.target == Target::Cluster {
            let root = *self.roots.entry(table.group).or_insert(&table.name);
            // The extension chooses the operator class of an enum by itself.
            let (mut key, mut from) = (String::new(), clause + 4);
            while let Some(class) = statement.find(from, "shardman . label_ops") {
                key += statement.text(from..class);
                from = class + 3;
            }
            if from < close {
                key += statement.text(from..close);
            }
            options.push(format!("distributed_by = {}", literal(&key)));
            options.push(match root == table.name {
                true => format!("num_parts = {}", table.parts),
                false => format!("colocate_with = {}", literal(root)),
            });
            options.extend(table.ranges.iter().cloned());
        }
        options.extend(table.storage.iter().cloned());
        let with = match options.is_empty() {
            true => String::new(),
            false => format!("WITH ({})", options.join(", ")),
        };
        Some(statement.replace(clause..close + 1, with))
    }

    fn create_replicated(
        &self,
        statement: &Statement<'_>,
        table: &ReplicatedTable,
        open: usize,
    ) -> Option<Vec<Edit>> {
        let mut edits = Vec::new();
        if let Some(key) = self.keys.get(&table.name) {
            // A typed table has OF and its type before the list.
            let last_column = statement.closing(statement.find(open, "(")?)? - 1;
            edits.push(statement.append(last_column, format!(",\n    {key}")));
        }
        let own = match &table.log {
            Some(log) => format!("replicated, log = {}", literal(log)),
            None => "replicated".to_owned(),
        };
        edits.push(match statement.find(open, "WITH (") {
            Some(with) => statement.append(with + 1, format!("{own}, ")),
            None => statement.append(statement.last() - 1, format!("\nWITH ({own})")),
        });
        Some(edits)
    }
}

#[cfg(test)]
mod tests {
    use super::super::statements::qualified;
    use super::*;

    fn table(name: &str) -> ShardedTable {
        ShardedTable {
            name: qualified("public", name),
            group: 1,
            parts: 6,
            storage: vec!["fillfactor = '70'".into()],
            ranges: vec![],
            stored_columns: "id".into(),
        }
    }

    fn schema(before_rows: &str, after_rows: &str) -> Schema {
        Schema { before_rows: before_rows.into(), after_rows: after_rows.into() }
    }

    const TABLES: &str = "\
CREATE EXTENSION IF NOT EXISTS shardman WITH SCHEMA shardman;
CREATE TABLE public.a (
    id integer NOT NULL
)
PARTITION BY HASH (id);
CREATE TABLE public.b (
    id integer
)
PARTITION BY HASH (id);
CREATE TABLE public.users_own (
    id integer
)
PARTITION BY HASH (id);
";

    const KEYS: &str = "\
ALTER TABLE ONLY public.a
    ADD CONSTRAINT a_pkey PRIMARY KEY (id);
ALTER TABLE ONLY public.users_own
    ADD CONSTRAINT own_pkey PRIMARY KEY (id);
CREATE INDEX i ON ONLY public.b USING btree (id);
";

    #[test]
    fn for_a_cluster_tables_are_sharded_again_and_stay_together() {
        let plan = Plan { tables: vec![table("b"), table("a")], ..Plan::default() };
        let wanted = schema(
            "
CREATE TABLE public.a (
    id integer NOT NULL
)
WITH (distributed_by = 'id', num_parts = 6, fillfactor = '70');
CREATE TABLE public.b (
    id integer
)
WITH (distributed_by = 'id', colocate_with = '\"public\".\"a\"', fillfactor = '70');
CREATE TABLE public.users_own (
    id integer
)
PARTITION BY HASH (id);
",
            "\
ALTER TABLE public.a
    ADD CONSTRAINT a_pkey PRIMARY KEY (id);
ALTER TABLE ONLY public.users_own
    ADD CONSTRAINT own_pkey PRIMARY KEY (id);
CREATE INDEX i ON public.b USING btree (id);
",
        );
        assert_eq!(rewrite(&schema(TABLES, KEYS), &plan, Target::Cluster).unwrap(), wanted);
    }

    #[test]
    fn for_one_server_they_are_plain_tables() {
        let plan = Plan { tables: vec![table("a")], ..Plan::default() };
        let written = rewrite(&schema(TABLES, KEYS), &plan, Target::Plain).unwrap().before_rows;
        assert!(written.contains("NOT NULL\n)\nWITH (fillfactor = '70');\n"), "{written}");
        assert!(written.contains("CREATE TABLE public.b (\n    id integer\n)\nPARTITION BY HASH"));
        assert!(!written.contains("EXTENSION"));
    }

    #[test]
    fn rights_on_the_extensions_objects_are_only_for_a_cluster() {
        let users = "GRANT SELECT(id) ON TABLE public.shardman TO shardman;\n";
        let all = format!(
            "{users}REVOKE ALL ON FUNCTION shardman.health() FROM PUBLIC;GRANT CREATE ON SCHEMA shardman TO app;"
        );
        let written = |target| rewrite(&schema(&all, ""), &Plan::default(), target).unwrap();
        assert_eq!(written(Target::Plain).before_rows, users);
        assert_eq!(written(Target::Cluster).before_rows, all);
    }

    #[test]
    fn bodies_and_strings_that_look_like_statements_stay() {
        let quoted = format!(
            "CREATE FUNCTION public.f() RETURNS text AS $_$\r\n{TABLES}{KEYS}$_$;\nCOMMENT ON SCHEMA s IS '\n{TABLES}';\n"
        );
        let plan = Plan { tables: vec![table("a")], ..Plan::default() };
        let written = rewrite(&schema(&(quoted.clone() + TABLES), &quoted), &plan, Target::Cluster);
        let written = written.unwrap();
        assert!(written.before_rows.starts_with(&quoted), "{written:?}");
        assert_eq!(written.after_rows, quoted);
    }

    #[test]
    fn a_table_that_pg_dump_left_out_is_an_error() {
        let plan = Plan { tables: vec![table("missing")], ..Plan::default() };
        let error = rewrite(&schema(TABLES, KEYS), &plan, Target::Plain).unwrap_err();
        assert!(error.to_string().contains("\"public\".\"missing\""), "{error}");
    }

    #[test]
    fn replicated_tables_have_their_key_from_the_start() {
        let dump = schema(
            "\
CREATE TABLE public.country (
    code text NOT NULL,
    name text
);
CREATE TABLE public.packed (
    id integer NOT NULL
)
WITH (fillfactor='70');
CREATE TABLE public.heard (
    what text
);
",
            "\
ALTER TABLE ONLY public.country
    ADD CONSTRAINT country_pkey PRIMARY KEY (code);
ALTER TABLE ONLY public.country
    ADD CONSTRAINT named UNIQUE (name);
ALTER TABLE ONLY public.packed
    ADD CONSTRAINT \"Key\" PRIMARY KEY (id);
",
        );
        let table = |name: &str, log: Option<&str>| ReplicatedTable {
            name: qualified("public", name),
            log: log.map(str::to_owned),
            stored_columns: None,
        };
        let replicated =
            vec![table("country", None), table("packed", Some("it's")), table("heard", None)];
        let plan = Plan { replicated, ..Plan::default() };
        let wanted = schema(
            "\
CREATE TABLE public.country (
    code text NOT NULL,
    name text,
    CONSTRAINT country_pkey PRIMARY KEY (code)
)
WITH (replicated);
CREATE TABLE public.packed (
    id integer NOT NULL,
    CONSTRAINT \"Key\" PRIMARY KEY (id)
)
WITH (replicated, log = 'it''s', fillfactor='70');
CREATE TABLE public.heard (
    what text
)
WITH (replicated);
",
            "
ALTER TABLE ONLY public.country
    ADD CONSTRAINT named UNIQUE (name);

",
        );
        assert_eq!(rewrite(&dump, &plan, Target::Cluster).unwrap(), wanted);
        assert_eq!(rewrite(&dump, &plan, Target::Plain).unwrap(), dump);
    }
}
