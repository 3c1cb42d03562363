//! Prepares a newly installed server to be a node. What its files lack is shown, written after confirmation, and takes
//! effect after a restart.

use std::fmt::Write as _;
use std::io::{IsTerminal, Write as _, stderr, stdin};
use std::path::Path;

use anyhow::{Context, bail};
use cluster::sizing::Load;

use super::access::Access;
use super::encryption::{Encryption, Step};
use super::local::{self, Server};
use super::settings::{Needed, OUTPUT_PLUGINS, Suffices, needed, output_plugins};
use super::{block, quoted_list};
use crate::cli::SetupArguments;
use crate::exit::Refused;
use crate::programs;

/// What a server is prepared for.
pub struct Aim<'a> {
    pub arguments: &'a SetupArguments,
    pub load: Load,
    /// The TLS setup; `None` for a cluster without TLS.
    pub encryption: Option<Encryption>,
}

/// The changes to be written to the server's files.
#[derive(Default)]
struct Changes {
    settings: Option<String>,
    access: Option<String>,
    certificate: Option<Step>,
}

/// Configures the server, and returns it once it runs with everything that a node needs.
pub async fn prepare(mut server: Server, aim: Aim<'_>) -> anyhow::Result<Server> {
    let step = match &aim.encryption {
        Some(encryption) => Some(encryption.next(&server, &aim.arguments.host).await?),
        None => None,
    };
    let mut wanted = needed(aim.load, &aim.arguments.host, &server.database);
    if !server.running(OUTPUT_PLUGINS).await?.is_empty() {
        wanted.push(output_plugins());
    }
    wanted.extend(step.iter().flat_map(Step::settings));
    let changes = Changes {
        settings: missing_settings(&server, &wanted).await?,
        access: missing_access(&server, &aim).await?,
        certificate: step.filter(Step::writes),
    };
    if let Some(text) = changes.describe(&server, &aim.arguments.host) {
        consent(&text, aim.arguments.yes)?;
        changes.write(&server)?;
        server.reload().await?;
    }
    let waiting = not_in_force(&server, &wanted).await?;
    if waiting.is_empty() {
        return Ok(server);
    }
    let Some(command) = &aim.arguments.restart else {
        bail!(Refused(format!(
            "restart PostgreSQL, then call the same command again: {} count from its start on",
            waiting.join(", ")
        )));
    };
    server = server.restart(command).await?;
    let waiting = not_in_force(&server, &wanted).await?;
    if !waiting.is_empty() {
        bail!(Refused(format!(
            "the server has been restarted without {}; look for another file or option that sets them",
            waiting.join(", ")
        )));
    }
    Ok(server)
}

/// The lines of our block in postgresql.conf, if they are not there.
async fn missing_settings(server: &Server, wanted: &[Needed]) -> anyhow::Result<Option<String>> {
    let text = local::read(&server.config_file)?;
    let ours = block::content(&text);
    let mut lines = String::new();
    let mut overridden = Vec::new();
    for setting in wanted {
        let present = server.after_restart(setting.name).await?;
        let prefix = format!("{} = ", setting.name);
        if setting.is_met_by(&present.value) {
            // Lines that our block has already are kept.
            let own = ours.lines().find(|line| line.starts_with(&prefix));
            own.iter().for_each(|own| lines.extend([*own, "\n"]));
            continue;
        }
        let value = setting.beside(&present.value);
        match &present.place {
            Some((file, _)) if file.ends_with("postgresql.auto.conf") => overridden.push(format!(
                "postgresql.auto.conf sets {} to '{}' and wins: ALTER SYSTEM SET {} = {}",
                setting.name,
                present.value,
                setting.name,
                quoted_list(&value)
            )),
            // Only start-up options have no line number.
            Some((options, 0)) => overridden.push(format!(
                "{options} set {} to '{}' and win; it has to be '{value}'",
                setting.name, present.value
            )),
            _ => lines.push_str(&programs::setting(setting.name, &value)),
        }
    }
    if !overridden.is_empty() {
        bail!(Refused(overridden.join("\n")));
    }
    Ok((lines != ours).then_some(lines))
}

/// The lines of our block in pg_hba.conf, if they are not there.
async fn missing_access(server: &Server, aim: &Aim<'_>) -> anyhow::Result<Option<String>> {
    let text = local::read(&server.hba_file)?;
    let access = Access {
        database: &server.database,
        is_encrypted: aim.encryption.is_some(),
        admitted: aim.arguments.admit.as_deref().map(|from| (server.user.as_str(), from)),
    };
    if let Some(line) = access.lines().iter().find(|line| line.contains(['\n', '\r'])) {
        bail!(Refused(format!("pg_hba.conf cannot hold a name with a line break: {line:?}")));
    }
    let lines = access.merged_with(block::content(&text), &server.rules().await?);
    Ok((lines != block::content(&text)).then_some(lines))
}

/// The settings that the server does not run with yet.
async fn not_in_force(server: &Server, wanted: &[Needed]) -> anyhow::Result<Vec<&'static str>> {
    let mut waiting = Vec::new();
    for setting in wanted {
        if !setting.is_met_by(&server.running(setting.name).await?) {
            waiting.push(setting.name);
        }
    }
    Ok(waiting)
}

impl Changes {
    fn describe(&self, server: &Server, host: &str) -> Option<String> {
        let mut text = String::new();
        let mut file = |path: &Path, lines: &str| {
            let lines = lines.lines().map(|line| format!("    {line}\n")).collect::<String>();
            // Writing to a String does not fail.
            let _ = write!(text, "{}\n{lines}", path.display());
        };
        if let Some(lines) = &self.settings {
            file(&server.config_file, lines);
        }
        if let Some(lines) = &self.access {
            file(&server.hba_file, lines);
        }
        if let Some(step) = &self.certificate {
            for (path, what) in step.files(server, host) {
                file(&path, &what);
            }
        }
        (!text.is_empty()).then_some(text)
    }

    fn write(&self, server: &Server) -> anyhow::Result<()> {
        // Write the certificate first: a server that is configured to use it does not start without it.
        if let Some(step) = &self.certificate {
            step.write(server)?;
        }
        if let Some(lines) = &self.access {
            let text = local::read(&server.hba_file)?;
            local::write(&server.hba_file, &block::at_begin(&text, lines))?;
        }
        if let Some(lines) = &self.settings {
            let text = local::read(&server.config_file)?;
            local::write(&server.config_file, &block::at_end(&text, lines))?;
        }
        Ok(())
    }
}

/// Shows what is to be written and asks for confirmation.
fn consent(text: &str, is_given: bool) -> anyhow::Result<()> {
    eprint!("To be written:\n{text}");
    if is_given {
        return Ok(());
    }
    if !stdin().is_terminal() {
        bail!(Refused("nothing is written without a yes: add --yes".into()));
    }
    eprint!("Write it? [y/N] ");
    stderr().flush().context("could not ask")?;
    let mut answer = String::new();
    stdin().read_line(&mut answer).context("could not read the answer")?;
    if !matches!(answer.trim().to_lowercase().as_str(), "y" | "yes") {
        bail!(Refused("nothing was written".into()));
    }
    Ok(())
}

/// The settings to print for a server whose configuration is unknown.
pub fn printed(load: Load, host: &str, database: &str, is_encrypted: bool) -> Vec<Needed> {
    let mut wanted = needed(load, host, database);
    if is_encrypted {
        wanted.push(Needed { name: "ssl", value: "on".into(), suffices: Suffices::Nothing });
    }
    wanted
}
