//! The pages of `docs/reference` that say what a server says of itself: functions, views and settings.

use std::fmt::Write;

use anyhow::ensure;
use regress::{Session, TestCluster};

use super::tree;

/// What is left out: functions for the nodes themselves.
const INTERNAL: &str = "internal:";

/// Who may use an object, from its access list; the owner alone is a superuser.
const USERS: &str = "CASE WHEN acl IS NULL OR acl::text ~ '[{,]=' THEN 'everybody'
                          WHEN acl::text ~ 'pg_monitor=' THEN '`pg_monitor`' ELSE 'superusers' END";

/// What belongs to the extension, by OID.
const OURS: &str =
    "SELECT objid FROM pg_depend WHERE deptype = 'e' AND refclassid = 'pg_extension'::regclass
                    AND refobjid = (SELECT oid FROM pg_extension WHERE extname = 'shardman')";

fn heading(title: &str, what: &str) -> String {
    format!(
        "# {title}\n\nPrinted from the extension by `UPDATE_DOCS=1 bin/test servers the_reference`; do not edit.\n{what}\n\n"
    )
}

fn row(cells: &[Option<String>]) -> String {
    let cells = cells.iter().map(|cell| cell.as_deref().unwrap_or_default().replace('|', "\\|"));
    format!("| {} |\n", cells.collect::<Vec<_>>().join(" | "))
}

fn functions(session: &Session) -> anyhow::Result<String> {
    let mut page = heading(
        "Functions",
        "All are in the schema `shardman`, but for those whose names begin with `pgzlog_`, `paxos_` and `polardbx_`: they are found without one. A function that returns the id of a job returns at once: `wait_cmd(id)` waits.",
    );
    page += "| function | returns | what it does | who may call it |\n| --- | --- | --- | --- |\n";
    let found = session.rows(&format!(
        "SELECT format('`%s(%s)`', proname, pg_get_function_arguments(oid)), format('`%s`', pg_get_function_result(oid)), comment, {USERS}
         FROM (SELECT *, proacl AS acl, obj_description(oid, 'pg_proc') AS comment FROM pg_proc) AS p
         WHERE oid IN ({OURS}) AND comment NOT LIKE '{INTERNAL}%'
         ORDER BY proname, pronargs, 1"
    ))?;
    page.extend(found.iter().map(|cells| row(cells)));
    Ok(page)
}

fn views(session: &Session) -> anyhow::Result<String> {
    let mut page = heading(
        "Views",
        "All are in the schema `shardman`, but for those whose names begin with `pg_`: they are found without one. Those whose names begin with `gv_` have the columns of PostgreSQL's own views and `node_id`.",
    );
    let views = session.rows(&format!(
        "SELECT relname, upper(left(comment, 1)) || substr(comment, 2) || '.', {USERS}, relname LIKE 'gv\\_%', oid::regclass
         FROM (SELECT *, relacl AS acl, obj_description(oid, 'pg_class') AS comment FROM pg_class) AS c
         WHERE oid IN ({OURS}) AND relkind = 'v' AND starts_with(comment, '{INTERNAL}') IS NOT TRUE ORDER BY relname"
    ))?;
    for view in &views {
        let [Some(name), Some(comment), Some(users), Some(is_of_postgresql), Some(view)] =
            &view[..]
        else {
            anyhow::bail!("a view without a comment: {view:?}");
        };
        write!(page, "## {name}\n\n{comment} For {users}.\n\n")?;
        if is_of_postgresql == "t" {
            continue;
        }
        page += "| column | type | meaning |\n| --- | --- | --- |\n";
        let columns = session.rows(&format!(
            "SELECT format('`%s`', attname), format_type(atttypid, atttypmod), col_description(attrelid, attnum)
             FROM pg_attribute WHERE attrelid = '{view}'::regclass AND attnum > 0 ORDER BY attnum"
        ))?;
        ensure!(columns.iter().all(|column| column[2].is_some()), "{name}: {columns:?}");
        page.extend(columns.iter().map(|cells| row(cells)));
        page.push('\n');
    }
    Ok(page.trim_end().to_owned() + "\n")
}

fn settings(session: &Session) -> anyhow::Result<String> {
    let mut page = heading(
        "Settings",
        "Where a setting can be set: *user*, by SET in any session; *superuser*, by a superuser there; *sighup*, in `postgresql.conf`, read again by `pg_reload_conf()`;\n*postmaster*, there, and the server has to be restarted.",
    );
    page += "| setting | default | from, to | where | what it does |\n| --- | --- | --- | --- | --- |\n";
    let found = session.rows(
        "SELECT format('`%s`', name), format('`%s`', concat_ws(' ', boot_val, unit)),
                CASE WHEN vartype = 'integer' THEN concat_ws(', ', min_val, max_val)
                     ELSE array_to_string(enumvals, ', ') END,
                context, concat_ws(' ', short_desc, extra_desc)
         FROM pg_settings WHERE name ~ '^(shardman|polarx|pg_paxos|pg_zlog)\\.' ORDER BY name",
    )?;
    page.extend(found.iter().map(|cells| row(cells)));
    Ok(page)
}

#[test]
fn the_reference_is_what_the_extension_says() -> anyhow::Result<()> {
    let cluster = TestCluster::up(1)?;
    let session = cluster.session(1)?;
    for (name, printed) in [
        ("functions", functions(&session)?),
        ("views", views(&session)?),
        ("settings", settings(&session)?),
    ] {
        let path = tree().join(format!("docs/reference/{name}.md"));
        if std::env::var_os("UPDATE_DOCS").is_some() {
            std::fs::write(&path, &printed)?;
        }
        let page = std::fs::read_to_string(&path)?;
        ensure!(
            page == printed,
            "docs/reference/{name}.md is old: UPDATE_DOCS=1 bin/test servers the_reference"
        );
    }
    Ok(())
}
