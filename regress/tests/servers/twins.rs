//! The same statements on managed tables, through all nodes in turn, and on ordinary ones.

use regress::{Answer, Session, TestCluster, db_error};

use crate::privileges::allow_programs;

/// A table's name that needs quotes and is so long that names derived from it are cut.
pub const ODD_TABLE: &str = r#""Bestellung ""groß"" mit einem langen Namen 日本語の注文""#;
/// The same for a column.
pub const ODD_COLUMN: &str = r#""Größe ""netto"", in Stück je Kiste 日本語の列の名前""#;

/// A cluster and one plain server to compare it with.
pub fn cluster_and_plain() -> anyhow::Result<(TestCluster, TestCluster)> {
    let (cluster, plain) = (TestCluster::up(3)?, TestCluster::plain()?);
    // Otherwise a generated COPY fails on both, which passes for agreement.
    allow_programs(&cluster)?;
    allow_programs(&plain)?;
    Ok((cluster, plain))
}

/// Tables of the same names in the schemas `public` and `plain`.
pub struct Twins {
    pub nodes: Vec<Session>,
    plain: Session,
}

impl Twins {
    pub fn on(cluster: &TestCluster) -> anyhow::Result<Twins> {
        Twins::opened_by(cluster, TestCluster::session)
    }

    /// Like [`Twins::on`], with the sessions that `open` gives.
    pub fn opened_by(
        cluster: &TestCluster,
        open: fn(&TestCluster, u16) -> anyhow::Result<Session>,
    ) -> anyhow::Result<Twins> {
        let plain = open(cluster, 1)?;
        plain.run("CREATE SCHEMA plain; SET search_path = plain")?;
        let nodes = (1..=cluster.count()?).map(|node| open(cluster, node));
        Ok(Twins { nodes: nodes.collect::<Result<_, _>>()?, plain })
    }

    /// Runs a CREATE TABLE, with these options and without.
    pub fn create(&self, statement: &str, options: &str) -> anyhow::Result<()> {
        self.plain.run(statement)?;
        self.nodes[0].run(&format!("{statement} WITH ({options})"))
    }

    /// Each statement has the same outcome on both, and after it `look` has on every node.
    pub fn compare(&self, statements: &[&str], look: &str) -> anyhow::Result<()> {
        for (statement, node) in statements.iter().zip(self.nodes.iter().cycle()) {
            let (got, wanted) = (patiently(node, statement), self.plain.answer(statement));
            assert_eq!(outcome(&got), outcome(&wanted), "{statement}: {got:?}");
            // A mistake in the statement would be the same on both.
            assert!(!outcome(&wanted).is_err_and(|code| !code.starts_with('2')), "{wanted:?}");
            for node in &self.nodes {
                assert_eq!(
                    patiently(node, look)?.rows,
                    self.plain.rows(look)?,
                    "after {statement}"
                );
            }
        }
        Ok(())
    }

    /// Each query succeeds, and has the same rows on every node, in any order. Fails with all that do not.
    pub fn agree_on(&self, queries: &[&str]) -> anyhow::Result<()> {
        let mut wrong = String::new();
        for query in queries {
            let sorted = |session: &Session| {
                let mut rows = session.rows(query)?;
                rows.sort();
                anyhow::Ok(rows)
            };
            let wanted = sorted(&self.plain)?;
            for found in self.nodes.iter().map(|node| sorted(node).map_err(|it| it.to_string())) {
                if found.as_ref() != Ok(&wanted) {
                    wrong += &format!("{query}\n  gives {found:?}\n  not {wanted:?}\n");
                }
            }
        }
        assert!(wrong.is_empty(), "{wrong}");
        Ok(())
    }
}

/// A statement is run again that has met the switch of a job.
fn patiently(session: &Session, statement: &str) -> anyhow::Result<Answer> {
    let mut answers = std::iter::repeat_with(|| session.answer(statement)).take(5);
    let last = answers.find(|answer| !matches!(outcome(answer), Err("40001" | "40P01")));
    last.unwrap_or_else(|| session.answer(statement))
}

/// The answer, or the SQLSTATE.
fn outcome(answer: &anyhow::Result<Answer>) -> Result<&Answer, &str> {
    answer.as_ref().map_err(|error| db_error(error).map_or("", |db| db.code().code()))
}

/// Each statement fails with its SQLSTATE.
pub fn are_refused(session: &Session, statements: &[(&str, &str)]) -> anyhow::Result<()> {
    for (statement, code) in statements {
        let failure = session.failure(statement)?;
        assert_eq!(failure.code().code(), *code, "{statement}: {failure:?}");
    }
    Ok(())
}

/// Runs each statement in a transaction that is rolled back, and fails with all that were not refused with 0A000.
pub fn are_unsupported(session: &Session, statements: &[&str]) -> anyhow::Result<()> {
    let mut accepted = Vec::new();
    for statement in statements {
        session.run("BEGIN")?;
        if !session.failure(statement).is_ok_and(|it| it.code().code() == "0A000") {
            accepted.push(statement);
        }
        session.run("ROLLBACK")?;
    }
    assert!(accepted.is_empty(), "not refused: {accepted:?}");
    Ok(())
}

/// Dumps schema `public` with `shardmanctl`, drops these tables of it, and restores it.
pub fn dump_and_restore(cluster: &TestCluster, tables: &str) -> anyhow::Result<()> {
    let (dump, file) =
        (cluster.ctl_output(&["dump", &cluster.connstr(2)])?, cluster.dir().join("dump"));
    assert!(dump.status.success(), "{}", String::from_utf8_lossy(&dump.stderr));
    std::fs::write(&file, dump.stdout)?;
    cluster.session(2)?.run(&format!("DROP TABLE {tables}"))?;
    let restored = std::process::Command::new(regress::pg_config("--bindir")?.join("psql"))
        .args(["--no-psqlrc", "--set=ON_ERROR_STOP=1", "--dbname", &cluster.connstr(2), "--file"])
        .arg(file)
        .output()?;
    assert!(restored.status.success(), "{}", String::from_utf8_lossy(&restored.stderr));
    Ok(())
}
