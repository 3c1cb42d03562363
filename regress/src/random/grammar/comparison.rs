//! Runs drawn statements on a cluster and on a plain server, and shrinks those that differ.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::Context;

use super::coverage::Coverage;
use super::expressions::PARAMETER_TYPES;
use super::layout::{
    self, CLEAR, Definition, OBJECTS, OTHER_ROLE, TABLES, parameter_values, with_values,
};
use super::marked::{shrunk, unmarked};
use super::queries::TOTAL_ORDER;
use super::scope::{Draw, Scope};
use crate::random::Prng;
use crate::random::shrink::smallest;
use crate::random::trial::SWITCHES;
use crate::session::{Answer, Session, db_error};

const OWN_SWITCHES: &[&str] = &[
    "shardman.enable_router = off",
    "shardman.enable_node_statements = off",
    "shardman.exchange = force",
];
/// Tables without statistics make estimates so high that JIT would take most of the time.
const ON_BOTH: &str = "RESET ROLE; RESET ALL; SET statement_timeout = '50s'; SET jit = off; \
 SET datestyle = 'SQL, DMY'; SET search_path = public, tenant";
const TIMED_OUT: &str = "57014";

/// What has come of the statements so far.
#[derive(Default)]
pub struct Findings {
    /// Statements with the same outcome on both sides.
    pub agreed: usize,
    /// Statements that the plain server rejects, or whose error depends on the plan.
    pub invalid: usize,
    /// Statements that only the cluster refuses with 0A000, by message.
    pub refused: BTreeMap<String, usize>,
    /// Wrong answers and other errors.
    pub different: usize,
}

impl Findings {
    /// Counts a difference, and prints its script at once, since a run may take hours.
    pub fn report(&mut self, script: &str) {
        println!("{script}\n");
        self.different += 1;
    }
}

impl fmt::Display for Findings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.refused
            .iter()
            .try_for_each(|(message, count)| writeln!(f, "{count} refused: {message}"))?;
        let (refused, different) = (self.refused.values().sum::<usize>(), self.different);
        write!(
            f,
            "{} agreed, {} invalid, {refused} refused, {different} different",
            self.agreed, self.invalid
        )
    }
}

/// The answer to a statement and the tables afterwards, or a SQLSTATE and a message.
type Outcome = Result<Vec<Answer>, (String, String)>;

enum Verdict {
    Agreed,
    Invalid,
    Refused(String),
    /// The cluster's SQLSTATE, if it has failed, and both outcomes for people.
    Different(Option<String>, String),
}

/// How a statement is run. Shrinking leaves that as it is.
struct Execution {
    /// A `plan_cache_mode`, if the statement is prepared.
    plan: Option<&'static str>,
    values: [String; 4],
    /// The tables that the statement may write.
    written: Vec<&'static str>,
}

impl Execution {
    fn script(&self, marked: &str) -> String {
        let sql = unmarked(marked);
        let Some(plan) = self.plan else { return with_values(&sql, &self.values) };
        let (types, values) = (PARAMETER_TYPES.join(", "), self.values.join(", "));
        format!(
            "SET plan_cache_mode = {plan}; DEALLOCATE ALL; PREPARE q ({types}) AS\n{sql};\nEXECUTE q ({values})"
        )
    }

    /// Runs a statement, and rolls back what it has written.
    fn run(&self, session: &Session, marked: &str) -> anyhow::Result<Outcome> {
        let writes = !self.written.is_empty();
        let answers = || {
            let mut answer = session.answer(&self.script(marked))?;
            if !unmarked(marked).ends_with(TOTAL_ORDER) {
                answer.rows.sort();
            }
            let mut answers = vec![answer];
            if writes {
                let tables = Vec::from_iter(
                    self.written.iter().map(|name| format!("SELECT '{name}', * FROM {name}")),
                );
                answers.push(session.answer(&tables.join("; "))?);
                answers[1].rows.sort();
            }
            anyhow::Ok(answers)
        };
        if writes {
            session.run("BEGIN")?;
        }
        let outcome = match answers() {
            Ok(answers) => Ok(answers),
            Err(error) => match db_error(&error) {
                Some(report) => Err((report.code().code().to_owned(), report.message().to_owned())),
                None => return Err(error),
            },
        };
        if writes {
            session.run("ROLLBACK")?;
        }
        Ok(outcome)
    }
}

/// Sessions of an ordinary role on each node of a cluster, and on a plain server.
pub struct Comparison {
    /// The sessions on the nodes.
    pub nodes: Vec<Session>,
    /// The session on the plain server.
    pub plain: Session,
}

impl Comparison {
    /// Creates what all seeds of [`Self::run`] use. [`OTHER_ROLE`] must exist.
    pub fn prepare(&self) -> anyhow::Result<()> {
        let objects = format!("{OBJECTS}; GRANT USAGE ON SCHEMA tenant TO {OTHER_ROLE}");
        self.plain.run(&objects)?;
        self.nodes[0].run(&format!("SET shardman.broadcast_ddl = on; {objects}"))?;
        self.nodes[0].run("SELECT shardman.distribute_schema('tenant')")
    }

    /// Sets up the layout of a seed, and compares so many statements on it.
    pub fn run(
        &self,
        seed: u64,
        statements: usize,
        findings: &mut Findings,
        coverage: &mut Coverage,
    ) -> anyhow::Result<()> {
        let prng = &mut Prng::new(seed);
        let (scope, setup) =
            self.set_up(prng).with_context(|| format!("could not set up seed {seed}"))?;
        let tables: Vec<_> = scope.relations.iter().filter(|it| it.is_table).collect();
        for _ in 0..statements {
            let node = prng.below(self.nodes.len());
            let plan = *prng.pick(&[
                None,
                None,
                None,
                Some("force_generic_plan"),
                Some("force_custom_plan"),
            ]);
            let (values, writes, is_rare) =
                (parameter_values(prng), prng.one_in(4), prng.one_in(12));
            let (table, budget) = (*prng.pick(&tables), prng.below(7));
            let mut draw = Draw::new(prng, budget);
            draw.may_lock = !writes;
            let fields = draw.fields();
            let is_known = !is_rare && TABLES.contains(&table.name.as_str());
            let is_written = |name: &&str| writes && (!is_known || *name == table.name);
            let how = Execution {
                plan,
                values,
                written: TABLES.into_iter().chain(["odd"]).filter(is_written).collect(),
            };
            let marked = if is_rare {
                draw.rare_statement(writes, &scope)
            } else if writes {
                draw.write(&table.name, &scope)
            } else {
                draw.query(&fields, &scope)
            };
            let place = || format!("-- seed {seed}, node {}\n{setup}", node + 1);
            let judge = |marked: &str| self.judge(node, &how, marked).with_context(place);
            match judge(&marked)? {
                Verdict::Agreed => findings.agreed += 1,
                Verdict::Invalid => findings.invalid += 1,
                Verdict::Refused(message) => *findings.refused.entry(message).or_default() += 1,
                Verdict::Different(code, shown) => {
                    let still_differs = |candidate: &String| match judge(candidate)? {
                        Verdict::Different(other, shown) if other == code => Ok(Some(shown)),
                        _ => Ok(None),
                    };
                    let (marked, shown) = match code.as_deref() {
                        // Each attempt to shrink such a statement might wait for the timeout again.
                        Some(TIMED_OUT) => (marked, shown),
                        _ => smallest(marked, shown, |it| shrunk(it), still_differs)?,
                    };
                    findings.report(&format!(
                        "{}-- statement\n{};\n{shown}",
                        place(),
                        how.script(&marked)
                    ));
                }
            }
            coverage.count(&self.nodes[node].take_debug_messages());
        }
        Ok(())
    }

    /// Returns what statements can read, and a script that creates it on a cluster.
    fn set_up(&self, prng: &mut Prng) -> anyhow::Result<(Scope, String)> {
        let (mut scope, mut script) = (Scope::default(), String::new());
        self.plain.run(&format!("{ON_BOTH}; {CLEAR}"))?;
        self.nodes[0].run(&format!("{ON_BOTH}; SET shardman.broadcast_ddl = on"))?;
        self.nodes[0].run(CLEAR)?;
        let mut define = |definition: Definition, scope: &mut Scope| {
            let sql = definition.sql + &definition.options;
            script += &format!("{sql};\n");
            scope.relations.extend(definition.relation);
            self.nodes[0].run(&sql)
        };
        for table in layout::tables(prng) {
            self.plain.run(&table.sql)?;
            define(table, &mut scope)?;
        }
        for view in layout::views_and_policies(prng, &scope) {
            match self.plain.run(&view.sql) {
                Err(error) if db_error(&error).is_some() => {}
                created => created.and_then(|()| define(view, &mut scope))?,
            }
        }
        let role = format!("SET ROLE {}", if prng.one_in(3) { OTHER_ROLE } else { "NONE" });
        self.plain.run(&role)?;
        let switches = SWITCHES.iter().chain(OWN_SWITCHES).filter(|_| prng.one_in(6));
        let settings = switches
            .fold(format!("{ON_BOTH}; {role}"), |all, switch| format!("{all}; SET {switch}"));
        self.nodes.iter().try_for_each(|node| {
            node.run(&format!("{settings}; SET client_min_messages = debug2"))
        })?;
        Ok((scope, format!("{script}{settings};\n")))
    }

    fn judge(&self, node: usize, how: &Execution, marked: &str) -> anyhow::Result<Verdict> {
        // Which of several constraints, policies and check options a statement meets first is open.
        let is_violation = |(code, message): &(String, String)| {
            code.starts_with("23")
                || ["42501", "44000"].contains(&code.as_str())
                || message.starts_with("conflicting row is not visible through view")
        };
        let expected = how.run(&self.plain, marked)?;
        if expected.as_ref().is_err_and(|error| !is_violation(error)) {
            return Ok(Verdict::Invalid);
        }
        Ok(match how.run(&self.nodes[node], marked)? {
            found if found == expected => Verdict::Agreed,
            Err(error) if is_violation(&error) && expected.is_err() => Verdict::Agreed,
            Err((code, message)) if code == "0A000" => Verdict::Refused(message),
            found => {
                let text = format!(
                    "-- cluster: {}\n-- plain: {}",
                    shown(&found, &expected),
                    shown(&expected, &found)
                );
                Verdict::Different(found.err().map(|(code, _)| code), text)
            }
        })
    }
}

/// The error, or the statement's answer and the rows of tables that `other` lacks.
fn shown(outcome: &Outcome, other: &Outcome) -> String {
    let answers = match outcome {
        Ok(answers) => answers,
        Err((code, message)) => return format!("{code} {message}"),
    };
    let stored = answers[1..].iter().flat_map(|tables| &tables.rows);
    let lacking =
        stored.filter(|row| other.as_ref().is_ok_and(|other| !other[1].rows.contains(row)));
    let rows = answers[0].rows.iter().take(12).chain(lacking).map(|row| {
        row.iter().map(|value| value.as_deref().unwrap_or("NULL")).collect::<Vec<_>>().join("|")
    });
    format!("counts {:?}, rows {}", answers[0].counts, rows.collect::<Vec<_>>().join("; "))
}
