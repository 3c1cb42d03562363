//! Defaults for what a connection string omits, from libpq's sources: environment variables, the service file and the
//! password file.

use std::collections::HashMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::{env, fs};

use cluster::conninfo::{self, quoted};
use tls::driver::Config;
use tokio_postgres::config::Host;

use crate::exit::BadUsage;

/// The environment variables and files from which connection defaults come.
pub struct Surroundings {
    variables: HashMap<String, String>,
    /// The lines of the service file.
    services: String,
    /// The lines of the password file.
    passwords: String,
}

impl Surroundings {
    /// The defaults of this process, which are read once.
    pub fn here() -> &'static Surroundings {
        static HERE: OnceLock<Surroundings> = OnceLock::new();
        HERE.get_or_init(Surroundings::read)
    }

    /// Reads the variables and files. A missing file counts as empty.
    fn read() -> Surroundings {
        let variables: HashMap<_, _> = env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
            .collect();
        let file = |variable: &str, name: &str| -> Option<PathBuf> {
            let named = variables.get(variable).map(PathBuf::from);
            named.or_else(|| Some(Path::new(variables.get("HOME")?).join(name)))
        };
        let services = file("PGSERVICEFILE", ".pg_service.conf");
        let services = services.and_then(|path| fs::read_to_string(path).ok()).unwrap_or_default();
        let passwords = file("PGPASSFILE", ".pgpass").and_then(|path| read_secret(&path));
        Surroundings { variables, services, passwords: passwords.unwrap_or_default() }
    }

    /// Whether the environment variables name a server.
    pub fn name_a_server(&self) -> bool {
        ["PGHOST", "PGPORT", "PGSERVICE"].iter().any(|name| self.variables.contains_key(*name))
    }

    /// Parses a connection string, and adds defaults for what it omits.
    pub fn complete(&self, connstr: &str) -> anyhow::Result<Config> {
        // The driver does not know the keyword `service`.
        let (connstr, service) = conninfo::take_out(connstr, &["service"]).map_err(unreadable)?;
        let mut config = parse(&connstr)?;
        let service = service
            .into_iter()
            .next_back()
            .map(|(_, name)| name)
            .or_else(|| self.variables.get("PGSERVICE").cloned());
        if let Some(name) = service {
            fill(&mut config, &parse(&self.service(&name)?)?);
        }
        let variable = |option: &str, name: &str| {
            let value = self.variables.get(name).filter(|value| !value.is_empty())?;
            Some(format!("{option}={}", quoted(value)))
        };
        let options = [
            ("host", "PGHOST"),
            ("port", "PGPORT"),
            ("user", "PGUSER"),
            ("dbname", "PGDATABASE"),
            ("password", "PGPASSWORD"),
            ("options", "PGOPTIONS"),
            ("sslmode", "PGSSLMODE"),
            ("sslrootcert", "PGSSLROOTCERT"),
            ("sslcrl", "PGSSLCRL"),
            ("sslcert", "PGSSLCERT"),
            ("sslkey", "PGSSLKEY"),
            ("channel_binding", "PGCHANNELBINDING"),
        ];
        let options: Vec<_> =
            options.into_iter().filter_map(|(option, name)| variable(option, name)).collect();
        fill(&mut config, &parse(&options.join(" "))?);
        let value = |name: &str| self.variables.get(name).map_or("", String::as_str);
        if value("PGREQUIRESSL").starts_with('1') {
            fill(&mut config, &parse("sslmode=require")?);
        }
        // To ignore these would make the connection less safe than libpq's.
        if value("PGGSSENCMODE") == "require" {
            return Err(
                BadUsage("PGGSSENCMODE=require is not supported; use sslmode".into()).into()
            );
        }
        if !value("PGSSLCRLDIR").is_empty() {
            return Err(BadUsage("PGSSLCRLDIR is not supported; use PGSSLCRL".into()).into());
        }
        if let Some(home) = self.variables.get("HOME") {
            config.tls.fill_from_folder(&Path::new(home).join(".postgresql"));
        }
        Ok(config)
    }

    /// The password for a server that is named in full, if the file has one.
    pub fn password(&self, config: &Config) -> Option<String> {
        let host = match config.get_hosts().first()? {
            Host::Tcp(name) => name.as_str(),
            Host::Unix(_) => "localhost",
        };
        let port = config.get_ports().first().copied().unwrap_or(5432).to_string();
        let wanted = [host, &port, config.get_dbname()?, config.get_user()?];
        let lines = self.passwords.lines().filter(|line| !line.starts_with('#'));
        lines.map(fields).find_map(|fields| {
            let [host, port, database, user, password] = <[String; 5]>::try_from(fields).ok()?;
            let is_meant = [host, port, database, user]
                .iter()
                .zip(wanted)
                .all(|(field, wanted)| field == "*" || field == wanted);
            is_meant.then_some(password)
        })
    }

    /// The lines of a service as a connection string.
    fn service(&self, name: &str) -> anyhow::Result<String> {
        let head = format!("[{name}]");
        let mut lines = self.services.lines().map(str::trim);
        if !lines.any(|line| line == head) {
            return Err(BadUsage(format!("the service file has no service \"{name}\"")).into());
        }
        let options = lines.take_while(|line| !line.starts_with('['));
        let options = options.filter(|line| !line.is_empty() && !line.starts_with('#'));
        let pairs = options.filter_map(|line| line.split_once('='));
        Ok(pairs.map(|(key, value)| format!("{key}={} ", quoted(value))).collect())
    }
}

/// Reads a file of secrets. Like libpq, ignores one that other users may read.
fn read_secret(path: &Path) -> Option<String> {
    let mode = fs::metadata(path).ok()?.permissions().mode();
    if mode & 0o077 != 0 {
        let path = path.display();
        eprintln!("shardmanctl: {path} is left alone: others may read it; chmod 0600 {path}");
        return None;
    }
    fs::read_to_string(path).ok()
}

fn parse(connstr: &str) -> anyhow::Result<Config> {
    Ok(connstr.parse().map_err(unreadable)?)
}

/// The error for an invalid connection string. It omits the string, which may contain a password.
fn unreadable(problem: impl std::fmt::Display) -> BadUsage {
    BadUsage(format!("could not read the connection string: {problem}"))
}

/// Takes from `more` the parameters that `config` omits.
fn fill(config: &mut Config, more: &Config) {
    if config.get_hosts().is_empty() {
        for host in more.get_hosts() {
            match host {
                Host::Tcp(name) => config.host(name),
                Host::Unix(path) => config.host_path(path),
            };
        }
    }
    if config.get_ports().is_empty() {
        for port in more.get_ports() {
            config.port(*port);
        }
    }
    if config.get_user().is_none() {
        more.get_user().map(|user| config.user(user));
    }
    if config.get_dbname().is_none() {
        more.get_dbname().map(|name| config.dbname(name));
    }
    if config.get_password().is_none() {
        more.get_password().map(|password| config.password(password));
    }
    if config.get_options().is_none() {
        more.get_options().map(|options| config.options(options));
    }
    config.tls.fill(&more.tls);
}

/// Splits a line of the password file into fields. A backslash escapes the next character.
fn fields(line: &str) -> Vec<String> {
    let mut fields = vec![String::new()];
    let mut letters = line.chars();
    while let Some(letter) = letters.next() {
        match (letter, fields.len()) {
            (':', 1..5) => fields.push(String::new()),
            _ => {
                let letter = if letter == '\\' { letters.next() } else { Some(letter) };
                fields.last_mut().into_iter().for_each(|field| field.extend(letter));
            }
        }
    }
    fields
}

#[cfg(test)]
mod tests {
    use super::*;

    fn around(variables: &[(&str, &str)]) -> Surroundings {
        let own = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        Surroundings {
            variables: variables.iter().map(own).collect(),
            services: "[one]\nhost=a\nport=7\n\n# old\n[two]\nhost=b\nuser=it's\n".into(),
            passwords: "# all\nb:*:*:u:first\nb:5432:d:*:se\\:cond\nlocalhost:*:*:*:here\n".into(),
        }
    }

    fn shown(config: &Config) -> String {
        let (hosts, ports) = (config.get_hosts(), config.get_ports());
        format!("{hosts:?} {ports:?} {:?} {:?}", config.get_user(), config.get_dbname())
    }

    #[test]
    fn what_is_written_counts_more_than_the_service_and_that_more_than_variables() {
        let variables = [("PGHOST", "c"), ("PGUSER", "v"), ("PGDATABASE", "e"), ("PGPORT", "9")];
        let around = around(&variables);
        for (connstr, expected) in [
            ("", r#"[Tcp("c")] [9] Some("v") Some("e")"#),
            ("host=x dbname=d", r#"[Tcp("x")] [9] Some("v") Some("d")"#),
            ("service=one user=w", r#"[Tcp("a")] [7] Some("w") Some("e")"#),
            ("service=two", r#"[Tcp("b")] [9] Some("it's") Some("e")"#),
            ("postgresql://u@h,i:5/d", r#"[Tcp("h"), Tcp("i")] [5432, 5] Some("u") Some("d")"#),
        ] {
            assert_eq!(shown(&around.complete(connstr).unwrap()), expected, "{connstr}");
        }
        assert_eq!(crate::exit::code_of(&around.complete("service=none").unwrap_err()), 2);
        assert!(around.name_a_server());
    }

    #[test]
    fn no_variable_about_encryption_is_ignored() {
        let tls = |name, value| around(&[(name, value)]).complete("").map(|it| it.tls.conninfo());
        assert_eq!(tls("PGREQUIRESSL", "1").unwrap(), " sslmode=require");
        assert_eq!(tls("PGSSLCRL", "list").unwrap(), " sslcrl=list");
        assert!(tls("PGGSSENCMODE", "require").is_err());
        assert!(tls("PGSSLCRLDIR", "lists").is_err());
    }

    #[test]
    fn the_first_line_of_the_password_file_counts_that_fits() {
        let around = around(&[]);
        let password = |connstr: &str| around.password(&connstr.parse().unwrap());
        assert_eq!(password("host=b user=u dbname=d").as_deref(), Some("first"));
        assert_eq!(password("host=b user=w dbname=d").as_deref(), Some("se:cond"));
        assert_eq!(password("host=b user=w dbname=d port=1"), None);
        assert_eq!(password("host=/run user=w dbname=d").as_deref(), Some("here"));
        assert!(!around.name_a_server());
    }
}
