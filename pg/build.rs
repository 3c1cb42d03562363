//! Has the C compiler compare what is declared by hand with the headers of the PostgreSQL that this is
//! built for: see `src/compat/headers.c`.

use std::env;
use std::error::Error;
use std::path::PathBuf;
use std::process::Command;

use pgrx_pg_config::{PgConfigSelector, Pgrx};

const CHECKS: &str = "src/compat/headers.c";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={CHECKS}");
    println!("cargo:rerun-if-env-changed=PGRX_PG_CONFIG_PATH");
    println!("cargo:rerun-if-env-changed=CC");
    let compiler = env::var("CC").unwrap_or_else(|_| "cc".into());
    let mut check = Command::new(&compiler);
    check.args(["-fsyntax-only", "-w", CHECKS, "-I"]).arg(headers()?);
    match check.status().map_err(|error| format!("{compiler}: {error}"))?.success() {
        true => Ok(()),
        false => Err(format!("declarations differ from PostgreSQL's headers: see {CHECKS}").into()),
    }
}

/// Of the server that pgrx makes its bindings for.
fn headers() -> Result<PathBuf, Box<dyn Error>> {
    let version = (15..=18).find(|n| env::var_os(format!("CARGO_FEATURE_PG{n}")).is_some());
    let version = version.ok_or("no version of PostgreSQL is chosen: --features pg15")?;
    let label = format!("pg{version}");
    let postgres = Pgrx::from_config()?.iter(PgConfigSelector::Specific(&label)).next();
    Ok(postgres.ok_or("no pg_config")??.includedir_server()?)
}
