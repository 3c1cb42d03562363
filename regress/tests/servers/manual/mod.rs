//! The manual's examples do what they say, in the order in which a reader types them.

mod reference;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::ensure;
use regress::{ORDINARY_ROLE, TestCluster, pg_config};

fn tree() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

pub fn page(path: &str) -> anyhow::Result<String> {
    Ok(std::fs::read_to_string(tree().join(path))?)
}

/// The code of a page that is in one language.
pub fn blocks(page: &str, language: &str) -> String {
    page.split(&format!("```{language}\n"))
        .skip(1)
        .filter_map(|rest| rest.split("```").next())
        .collect()
}

/// The pages for users, as the manual's index has them.
fn pages_for_users() -> anyhow::Result<Vec<String>> {
    let index = page("docs/README.md")?;
    let users = index.split("\n## ").find(|part| part.starts_with("For users"));
    let links = users.unwrap_or_default().split("](").skip(1);
    Ok(links.filter_map(|rest| rest.split(')').next()).map(str::to_owned).collect())
}

/// A superuser types the lines that contain one of these, and the ordinary role all others.
const FOR_SUPERUSERS: [&str; 7] = [
    "CREATE ROLE",
    "paxos_create_group(",
    "pgzlog_add_",
    "shardman.add_log(",
    "shardman.health(",
    "shardman.move_schema(",
    "shardman.schema_digest(",
];

fn with_changes_of_role(examples: &str) -> String {
    let typed = |line: &str| match FOR_SUPERUSERS.iter().any(|words| line.contains(words)) {
        true => format!("\\connect - postgres\n{line}\n\\connect - {ORDINARY_ROLE}\n"),
        false => format!("{line}\n"),
    };
    examples.lines().map(typed).collect()
}

fn type_in(examples: &str, cluster: &TestCluster) -> anyhow::Result<()> {
    let file = tempfile::NamedTempFile::new()?;
    let mut script = with_changes_of_role(examples);
    if !regress::has_icu()? {
        let of_icu = "provider = icu, locale = 'und-u-ks-level2', deterministic = false";
        script = script.replace(of_icu, regress::caseless_collation()?);
    }
    std::fs::write(&file, script)?;
    let output = Command::new(pg_config("--bindir")?.join("psql"))
        .args(["-XAtq", "-v", "ON_ERROR_STOP=1", "-d", &cluster.connstr(1), "-f"])
        .arg(file.path())
        .output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

#[test]
fn the_examples_work_as_they_stand() -> anyhow::Result<()> {
    let cluster = TestCluster::up(3)?;
    let mut first = blocks(&page("README.md")?, "sql");
    for (written, node) in [("15502", 2), ("15503", 3)] {
        ensure!(first.contains(written));
        first = first.replace(written, &cluster.port(node).to_string());
    }
    type_in(&first, &cluster)?;
    cluster.session(1)?.run("DROP TABLE lines, orders")?;

    let pages = pages_for_users()?;
    ensure!(pages.len() > 5, "{pages:?}");
    for name in pages {
        type_in(&blocks(&page(&format!("docs/{name}"))?, "sql"), &cluster)
            .map_err(|e| e.context(name))?;
    }
    Ok(())
}
