//! What triggers cost: the same statements on three nodes and on one plain server, with and
//! without triggers. Prints a table in Markdown; nothing is asserted.

use std::time::{Duration, Instant};

use regress::{Session, TestCluster};

/// Measures statements on a table with triggers, on three nodes beside one stock server.
#[derive(clap::Args)]
pub struct Options {
    /// Rows that a statement changes
    #[arg(long, default_value_t = 10_000)]
    rows: u32,
    /// Statements of one row
    #[arg(long, default_value_t = 500)]
    single: u32,
    /// How often each is run
    #[arg(long, default_value_t = 5)]
    repetitions: usize,
}

/// What a trigger does, its definition without the name of its table, and the body of its function.
const TRIGGERS: &[(&str, &str, &str)] = &[
    ("none", "", ""),
    (
        "BEFORE, changes its row",
        "BEFORE INSERT OR UPDATE OR DELETE ON $t FOR EACH ROW",
        "IF TG_OP <> 'DELETE' THEN NEW.at := now(); RETURN NEW; END IF; RETURN OLD;",
    ),
    (
        "BEFORE, looks further",
        "BEFORE INSERT OR UPDATE OR DELETE ON $t FOR EACH ROW",
        "PERFORM 1; IF TG_OP <> 'DELETE' THEN RETURN NEW; END IF; RETURN OLD;",
    ),
    (
        "AFTER, looks further",
        "AFTER INSERT OR UPDATE OR DELETE ON $t FOR EACH ROW",
        "PERFORM 1; RETURN NULL;",
    ),
    (
        "AFTER, writes a log",
        "AFTER INSERT OR UPDATE OR DELETE ON $t FOR EACH ROW",
        "INSERT INTO log (of) VALUES (TG_OP); RETURN NULL;",
    ),
];

/// What is measured, and what puts the tables back.
struct Case {
    what: &'static str,
    /// With `$n` in the place of the number of rows; of one row with `$i` in that of its key.
    statement: &'static str,
    back: &'static str,
}

const CASES: &[Case] = &[
    Case { what: "UPDATE of one row", statement: "UPDATE t SET v = v + 1 WHERE id = $i", back: "" },
    Case { what: "UPDATE", statement: "UPDATE t SET v = v + 1", back: "" },
    Case {
        what: "INSERT … SELECT",
        statement: "INSERT INTO t SELECT g FROM generate_series($n + 1, 2 * $n) g",
        back: "DELETE FROM t WHERE id > $n",
    },
    Case {
        what: "MERGE",
        statement: "MERGE INTO t USING (SELECT g FROM generate_series(1, $n) g) s ON t.id = s.g
            WHEN MATCHED THEN UPDATE SET v = v + 1",
        back: "",
    },
    Case {
        what: "MERGE on the client's node",
        statement: "MERGE INTO t USING generate_series(1, $n) g ON t.id + 0 = g WHEN MATCHED THEN UPDATE SET v = v + 1",
        back: "",
    },
    Case {
        what: "UPDATE of the distribution column",
        statement: "UPDATE t SET id = id + $n",
        back: "UPDATE t SET id = id - $n",
    },
    Case {
        what: "DELETE, of a foreign key's action",
        statement: "DELETE FROM owner",
        back: "INSERT INTO owner SELECT g FROM generate_series(1, 2 * $n) g;
            INSERT INTO t SELECT g FROM generate_series(1, $n) g",
    },
];

/// Measures and prints the table.
pub fn run(options: &Options) -> anyhow::Result<()> {
    let (plain, cluster) = (TestCluster::plain()?, TestCluster::up(3)?);
    let (plain, ours) = (plain.superuser(1)?, cluster.superuser(1)?);
    prepare(&plain, options, false)?;
    prepare(&ours, options, true)?;
    println!("{} rows; medians of {} runs.\n", options.rows, options.repetitions);
    println!(
        "| statement | trigger | ours | plain | ours/plain | ours with/without | plain with/without |"
    );
    println!("| --- | --- | --- | --- | --- | --- | --- |");
    for case in CASES {
        let mut without = None;
        for (trigger, definition, body) in TRIGGERS {
            for session in [&plain, &ours] {
                session.run("DROP TRIGGER IF EXISTS measured ON t")?;
                if !body.is_empty() {
                    session.run(&format!(
                        "SET shardman.broadcast_ddl = on;
                         CREATE OR REPLACE FUNCTION measured() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {body} END $$;
                         RESET shardman.broadcast_ddl;
                         CREATE TRIGGER measured {} EXECUTE FUNCTION measured()",
                        definition.replace("$t", "t")
                    ))?;
                }
            }
            let mut times = [Vec::new(), Vec::new()];
            for _ in 0..options.repetitions {
                for (session, times) in [&ours, &plain].into_iter().zip(&mut times) {
                    times.push(case.time(session, options)?);
                }
            }
            let [ours, plain] = times.map(median);
            let (ours_without, plain_without) = *without.get_or_insert((ours, plain));
            println!(
                "| {} | {trigger} | {:.2} ms | {:.2} ms | {:.1} | {:.1} | {:.1} |",
                case.what,
                ours * 1e3,
                plain * 1e3,
                ours / plain,
                ours / ours_without,
                plain / plain_without
            );
        }
    }
    Ok(())
}

fn prepare(session: &Session, options: &Options, is_sharded: bool) -> anyhow::Result<()> {
    let by = |options: &str| if is_sharded { format!("WITH ({options})") } else { String::new() };
    let rows = options.rows;
    session.run(&format!(
        "CREATE TABLE owner (id int PRIMARY KEY) {};
         CREATE TABLE t (id int PRIMARY KEY, v int DEFAULT 0, at timestamptz) {};
         CREATE TABLE log (id bigserial PRIMARY KEY, of text) {};
         INSERT INTO owner SELECT g FROM generate_series(1, 2 * {rows}) g;
         INSERT INTO t SELECT g FROM generate_series(1, {rows}) g;
         ALTER TABLE t ADD FOREIGN KEY (id) REFERENCES owner ON DELETE CASCADE",
        by("distributed_by = 'id', num_parts = 24"),
        by("distributed_by = 'id', colocate_with = 'owner'"),
        by("distributed_by = 'id', num_parts = 24"),
    ))
}

impl Case {
    /// Seconds of one statement.
    fn time(&self, session: &Session, options: &Options) -> anyhow::Result<f64> {
        let rows = options.rows.to_string();
        let count = if self.statement.contains("$i") { options.single } else { 1 };
        let begin = Instant::now();
        for at in 0..count {
            let key = at * 7919 % options.rows + 1;
            let statement = self.statement.replace("$n", &rows).replace("$i", &key.to_string());
            session.run(&statement)?;
        }
        let took: Duration = begin.elapsed() / count;
        if !self.back.is_empty() {
            session.run(&self.back.replace("$n", &rows))?;
        }
        session.run("TRUNCATE log")?;
        Ok(took.as_secs_f64())
    }
}

fn median(mut times: Vec<f64>) -> f64 {
    times.sort_unstable_by(f64::total_cmp);
    times[times.len() / 2]
}
