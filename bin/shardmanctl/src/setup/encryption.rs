//! Decides whether a server's certificate is kept, issued, or left to the administrator.

use std::path::{Path, PathBuf};

use anyhow::bail;

use super::local::Server;
use super::settings::{Needed, Suffices};
use crate::certificates::{Authority, Certificate, Issued, ROOT, ROOT_KEY, SERVER, SERVER_KEY};
use crate::exit::Refused;

/// The TLS setup of a cluster, given by its certificate authority.
pub struct Encryption {
    pub authority: Authority,
}

/// What is to be done about a server's certificate.
pub struct Step {
    authority: Option<Authority>,
    issued: Option<Issued>,
    /// `ssl_cert_file` and `ssl_key_file`.
    places: [String; 2],
}

impl Encryption {
    /// Examines the server's authority and certificate, and returns what has to be written.
    pub async fn next(&self, server: &Server, host: &str) -> anyhow::Result<Step> {
        let present = match Authority::read(&server.pgdata)? {
            Some(present) if present == self.authority => None,
            _ => Some(self.authority.clone()),
        };
        let places = ["ssl_cert_file", "ssl_key_file"].map(|name| server.after_restart(name));
        let [certificate, key] = places;
        let (certificate, key) = (certificate.await?.value, key.await?.value);
        if self.accepts(&absolute(&server.pgdata, &certificate), host)? {
            return Ok(Step { authority: present, issued: None, places: [certificate, key] });
        }
        let issued = Some(self.authority.certify(host)?);
        Ok(Step { authority: present, issued, places: [SERVER, SERVER_KEY].map(str::to_owned) })
    }

    /// Whether other nodes accept the certificate for `host`. Fails if they do not and it is not ours to replace.
    fn accepts(&self, path: &Path, host: &str) -> anyhow::Result<bool> {
        if !path.exists() {
            return Ok(false);
        }
        let found = Certificate::read(path)?;
        if found.is_issued_by(self.authority.own())? {
            return Ok(found.names(host) && !found.ends_soon());
        }
        // Debian creates a self-signed certificate for each machine; nobody verifies it.
        if found.is_self_signed {
            return Ok(false);
        }
        let shown = path.display();
        if !found.is_issued_by(&self.authority.certificate)? {
            bail!(Refused(format!(
                "{shown} is of another authority, {}: name the file with its certificate as --authority \
                 when the cluster is made, or remove ssl_cert_file for a certificate of the cluster's own",
                found.issuer
            )));
        }
        if !found.names(host) {
            bail!(Refused(format!(
                "{shown} is for {}, not for {host}: name one of these as --host, or renew it",
                found.hosts.join(", ")
            )));
        }
        Ok(true)
    }
}

impl Step {
    /// Whether there is anything to write.
    pub fn writes(&self) -> bool {
        self.authority.is_some() || self.issued.is_some()
    }

    /// The TLS settings that the server needs.
    pub fn settings(&self) -> Vec<Needed> {
        let names = ["ssl", "ssl_cert_file", "ssl_key_file"];
        let values = ["on", &self.places[0], &self.places[1]];
        let settings = names.into_iter().zip(values);
        let needed = |(name, value): (_, &str)| Needed {
            name,
            value: value.into(),
            suffices: Suffices::Nothing,
        };
        settings.map(needed).collect()
    }

    /// The files to be written, each with a description.
    pub fn files(&self, server: &Server, host: &str) -> Vec<(PathBuf, String)> {
        let mut files = Vec::new();
        let mut add = |name: &str, what: String| files.push((server.pgdata.join(name), what));
        if self.authority.is_some() {
            add(
                ROOT,
                "the cluster's authority, which nodes and clients verify servers with".into(),
            );
            add(ROOT_KEY, "its key, which certifies further servers".into());
        }
        if self.issued.is_some() {
            add(SERVER, format!("a certificate for {host}"));
            add(SERVER_KEY, "its key".into());
        }
        files
    }

    /// Writes the authority and the certificate, where needed.
    pub fn write(&self, server: &Server) -> anyhow::Result<()> {
        if let Some(authority) = &self.authority {
            authority.write(&server.pgdata)?;
        }
        if let Some(issued) = &self.issued {
            let place = |name: &str| server.pgdata.join(name);
            issued.write(&place(SERVER), &place(SERVER_KEY))?;
        }
        Ok(())
    }
}

/// Resolves the path of a certificate file as PostgreSQL does.
pub fn absolute(pgdata: &Path, named: &str) -> PathBuf {
    // An absolute path replaces `pgdata`.
    pgdata.join(if named.is_empty() { SERVER } else { named })
}
