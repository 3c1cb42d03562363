//! Where things are: the program under test, PostgreSQL's tools, scratch space.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, bail};
use nix::unistd::Uid;

/// shardmanctl: `SHARDMANCTL` if set, else the one built beside this test,
/// else the one on PATH.
pub fn shardmanctl() -> anyhow::Result<PathBuf> {
    if let Some(named) = std::env::var_os("SHARDMANCTL") {
        return Ok(PathBuf::from(named));
    }
    // target/debug/build/regress/0123/out/test-0123 -> target/debug/shardmanctl
    let test = std::env::current_exe().context("could not find this program")?;
    let beside = test.ancestors().skip(1).take(5).map(|dir| dir.join("shardmanctl"));
    if let Some(built) = beside.into_iter().find(|path| path.is_file()) {
        return Ok(built);
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .map(|dir| dir.join("shardmanctl"))
        .find(|path| path.is_file())
        .context("there is no shardmanctl; run bin/setup or cargo build -p shardmanctl")
}

/// One answer of the pg_config in use, such as `--bindir`.
pub fn pg_config(question: &str) -> anyhow::Result<PathBuf> {
    let program = std::env::var_os("SHARDMAN_PG_CONFIG").unwrap_or_else(|| "pg_config".into());
    let output = Command::new(&program)
        .arg(question)
        .output()
        .with_context(|| format!("could not run {}; run bin/setup", program.display()))?;
    if !output.status.success() {
        bail!("{} {question} failed", program.display());
    }
    Ok(PathBuf::from(String::from_utf8(output.stdout)?.trim()))
}

/// Options of a collation for which case makes no difference, or of any other if PostgreSQL was
/// built without ICU, as that of conda-forge is in some versions.
pub fn caseless_collation() -> anyhow::Result<&'static str> {
    Ok(match has_icu()? {
        true => "PROVIDER = icu, LOCALE = 'und-u-ks-level2', DETERMINISTIC = false",
        false => "LOCALE = 'C'",
    })
}

/// Whether PostgreSQL has collations of ICU.
pub fn has_icu() -> anyhow::Result<bool> {
    let options = pg_config("--configure")?.display().to_string();
    let version = pg_config("--version")?.display().to_string();
    // Since 16 it has unless told otherwise.
    let is_old = version.starts_with("PostgreSQL 15");
    Ok(options.contains("--with-icu") || !(is_old || options.contains("--without-icu")))
}

/// The directory for all that tests write. The servers' account can enter it.
pub fn scratch_base() -> anyhow::Result<PathBuf> {
    let base = match std::env::var_os("SHARDMAN_TEST_DIR") {
        Some(dir) => PathBuf::from(dir),
        None => PathBuf::from(format!("/tmp/shardman-test-{}", Uid::effective())),
    };
    fs::create_dir_all(&base).with_context(|| format!("could not make {}", base.display()))?;
    Ok(base)
}

/// A new path in there; short, for sockets, and never used before by this process.
pub fn scratch(name: &str) -> anyhow::Result<PathBuf> {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let number = COUNT.fetch_add(1, Ordering::Relaxed);
    Ok(scratch_base()?.join(format!("{name}-{}-{number}", std::process::id())))
}

/// This crate's `suites` directory.
pub fn suites() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("suites")
}
