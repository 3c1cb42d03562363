//! From pg_dump's text of one node to statements for another place.

use std::collections::HashMap;

use super::plan::{Plan, ReplicatedTable, ShardedTable};

/// Where the dump is to be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// One PostgreSQL server without the extension.
    Plain,
    /// A cluster: sharded tables are sharded again.
    Cluster,
}

/// Gives managed tables the form that they are to have. The text is pg_dump's: `CREATE
/// TABLE name (`, lines of columns, `)`, and either a semicolon there or clauses such as
/// `PARTITION BY …;` in the next line.
pub fn rewrite(dump: &str, plan: &Plan, target: Target) -> String {
    let known: HashMap<&str, &ShardedTable> =
        plan.tables.iter().map(|table| (table.name.as_str(), table)).collect();
    let replicated: HashMap<&str, &ReplicatedTable> = match target {
        Target::Plain => HashMap::new(),
        Target::Cluster => plan.replicated.iter().map(|it| (it.name.as_str(), it)).collect(),
    };
    let mut roots: HashMap<i64, &str> = HashMap::new();
    let mut current: Option<&ShardedTable> = None;
    let mut copied: Option<&ReplicatedTable> = None;
    let mut written = String::with_capacity(dump.len());
    let mut lines = dump.lines().peekable();
    while let Some(line) = lines.next() {
        if line.contains("EXTENSION") && line.contains(" shardman") {
            continue;
        }
        if let Some(name) = line.strip_prefix("CREATE TABLE ").and_then(|l| l.strip_suffix(" (")) {
            current = known.get(name).copied();
            copied = replicated.get(name).copied();
        }
        if let Some(table) = line.strip_prefix("ALTER TABLE ONLY ")
            && let Some(table) = replicated.get(table)
            && let Some((key, _)) = &table.key
            && lines.next_if(|next| next.starts_with(&key_line(key))).is_some()
        {
            // It was made with its table.
            continue;
        }
        let line = match (current, copied) {
            (Some(table), _)
                if let Some(key) = line
                    .strip_prefix("PARTITION BY HASH (")
                    .and_then(|it| it.strip_suffix(");")) =>
            {
                current = None;
                let root = *roots.entry(table.group).or_insert(table.name.as_str());
                with_clause(table, key, root, target)
            }
            (_, Some(table)) if line == ")" || line == ");" => {
                copied = None;
                if let Some((name, key)) = &table.key {
                    // Behind the last column.
                    written.truncate(written.trim_end().len());
                    written += &format!(",\n    CONSTRAINT {name} {key}");
                }
                written.truncate(written.trim_end().len());
                written += "\n)\n";
                let own = own_options(table);
                match lines.next_if(|next| {
                    line == ")" && ["WITH (", "PARTITION BY "].iter().any(|it| next.starts_with(it))
                }) {
                    Some(key) if key.starts_with("PARTITION BY ") => {
                        format!("{}\nWITH ({own});", key.trim_end_matches(';'))
                    }
                    Some(options) => options.replacen("WITH (", &format!("WITH ({own}, "), 1),
                    None if line == ")" => format!("WITH ({own})"),
                    None => format!("WITH ({own});"),
                }
            }
            _ => everywhere(line, &known, target),
        };
        written += &line;
        written.push('\n');
    }
    written
}

/// How the line begins that adds a table's primary key.
fn key_line(key: &str) -> String {
    format!("    ADD CONSTRAINT {key} PRIMARY KEY ")
}

fn own_options(table: &ReplicatedTable) -> String {
    match &table.log {
        Some(log) => format!("replicated, log = '{}'", log.replace('\'', "''")),
        None => "replicated".to_owned(),
    }
}

fn with_clause(table: &ShardedTable, key: &str, root: &str, target: Target) -> String {
    let quoted = |text: &str| format!("'{}'", text.replace('\'', "''"));
    let mut options = Vec::new();
    if target == Target::Cluster {
        options.push(format!("distributed_by = {}", quoted(key)));
        options.push(match root == table.name {
            true => format!("num_parts = {}", table.parts),
            false => format!("colocate_with = {}", quoted(root)),
        });
        options.extend(table.ranges.iter().cloned());
    }
    options.extend(table.storage.iter().cloned());
    match options.is_empty() {
        true => ";".to_owned(),
        false => format!("WITH ({});", options.join(", ")),
    }
}

/// pg_dump makes keys and indexes of a partitioned table alone and attaches
/// those of its partitions; here there is nothing to attach.
fn everywhere(line: &str, known: &HashMap<&str, &ShardedTable>, target: Target) -> String {
    if target == Target::Plain && !line.contains(" ON ONLY ") {
        return line.to_owned();
    }
    let is_sharded = |rest: &str| {
        known.keys().any(|name| {
            rest.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
        })
    };
    if let Some(rest) = line.strip_prefix("ALTER TABLE ONLY ")
        && is_sharded(rest)
    {
        return format!("ALTER TABLE {rest}");
    }
    if let Some((create, rest)) = line.split_once(" ON ONLY ")
        && (create.starts_with("CREATE INDEX") || create.starts_with("CREATE UNIQUE INDEX"))
        && is_sharded(rest)
    {
        return format!("{create} ON {rest}");
    }
    line.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(name: &str) -> ShardedTable {
        ShardedTable {
            name: name.into(),
            group: 1,
            parts: 6,
            storage: vec!["fillfactor = '70'".into()],
            ranges: vec![],
            stored_columns: "id".into(),
        }
    }

    const DUMP: &str = "\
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
ALTER TABLE ONLY public.a
    ADD CONSTRAINT a_pkey PRIMARY KEY (id);
ALTER TABLE ONLY public.users_own
CREATE INDEX i ON ONLY public.b USING btree (id);
";

    #[test]
    fn for_a_cluster_tables_are_sharded_again_and_stay_together() {
        let tables = [table("public.b"), table("public.a")];
        let plan = Plan { tables: tables.into(), ..Plan::default() };
        let written = rewrite(DUMP, &plan, Target::Cluster);
        assert_eq!(
            written,
            "\
CREATE TABLE public.a (
    id integer NOT NULL
)
WITH (distributed_by = 'id', num_parts = 6, fillfactor = '70');
CREATE TABLE public.b (
    id integer
)
WITH (distributed_by = 'id', colocate_with = 'public.a', fillfactor = '70');
CREATE TABLE public.users_own (
    id integer
)
PARTITION BY HASH (id);
ALTER TABLE public.a
    ADD CONSTRAINT a_pkey PRIMARY KEY (id);
ALTER TABLE ONLY public.users_own
CREATE INDEX i ON public.b USING btree (id);
"
        );
    }

    #[test]
    fn for_one_server_they_are_plain_tables() {
        let plan = Plan { tables: vec![table("public.a")], ..Plan::default() };
        let written = rewrite(DUMP, &plan, Target::Plain);
        assert!(written.contains("NOT NULL\n)\nWITH (fillfactor = '70');\n"), "{written}");
        assert!(written.contains("CREATE TABLE public.b (\n    id integer\n)\nPARTITION BY HASH"));
        assert!(!written.contains("EXTENSION"));
    }

    #[test]
    fn replicated_tables_have_their_key_from_the_start() {
        let dump = "\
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
ALTER TABLE ONLY public.country
    ADD CONSTRAINT country_pkey PRIMARY KEY (code);
ALTER TABLE ONLY public.country
    ADD CONSTRAINT named UNIQUE (name);
ALTER TABLE ONLY public.packed
    ADD CONSTRAINT \"Key\" PRIMARY KEY (id);
";
        let table = |name: &str, key_name: &str, key: &str, log: Option<&str>| ReplicatedTable {
            name: name.into(),
            log: log.map(str::to_owned),
            key: (!key.is_empty()).then(|| (key_name.into(), key.into())),
        };
        let replicated = vec![
            table("public.country", "country_pkey", "PRIMARY KEY (code)", None),
            table("public.packed", "\"Key\"", "PRIMARY KEY (id)", Some("it's")),
            table("public.heard", "", "", None),
        ];
        let plan = Plan { replicated, ..Plan::default() };
        assert_eq!(
            rewrite(dump, &plan, Target::Cluster),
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
ALTER TABLE ONLY public.country
    ADD CONSTRAINT named UNIQUE (name);
"
        );
        assert_eq!(rewrite(dump, &plan, Target::Plain), dump);
    }
}
