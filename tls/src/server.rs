//! The server's side of TLS, for a program that takes PostgreSQL's clients.

use std::path::Path;
use std::sync::Arc;

use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::sign::SingleCertAndKey;

use crate::certificate::end_point;
use crate::options::{Problem, certified_key};

/// A server's certificate and key.
pub struct Server {
    /// The configuration for its handshakes.
    pub config: Arc<ServerConfig>,
    /// What clients bind their passwords to, if the certificate allows that.
    pub end_point: Option<Vec<u8>>,
}

impl Server {
    /// Reads two PEM files. The first may have intermediate certificates after the server's own.
    pub fn read(certificate: &Path, key: &Path) -> Result<Server, Problem> {
        let provider = Arc::new(default_provider());
        let own = certified_key(certificate, key, &provider)?;
        let end_point = own.cert.first().and_then(end_point);
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(Problem::Client)?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(own)));
        // PostgreSQL's clients resume no sessions.
        config.send_tls13_tickets = 0;
        Ok(Server { config: Arc::new(config), end_point })
    }
}
