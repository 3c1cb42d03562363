//! What a connection string says of encryption.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

use cluster::conninfo;
use rustls::ClientConfig;
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateRevocationListDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use crate::certificate::read;
use crate::chain::read_list;
use crate::verifier::{Trust, Verifier};

/// The keywords of [`Options`], as libpq names them.
pub const KEYWORDS: [&str; 6] =
    ["sslmode", "sslrootcert", "sslcrl", "sslcert", "sslkey", "channel_binding"];

/// The value of `sslrootcert` that stands for the authorities of the operating system.
const SYSTEM: &str = "system";

/// Where operating systems keep their authorities, unless `SSL_CERT_FILE` names a file.
const SYSTEM_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// libpq's `sslmode`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Mode {
    /// Never encrypted.
    Disable,
    /// Encrypted if the server wants nothing else.
    Allow,
    /// Encrypted if the server can.
    #[default]
    Prefer,
    /// Always encrypted.
    Require,
    /// Always encrypted, and the server's certificate comes from a known authority.
    VerifyCa,
    /// Like `VerifyCa`, and the certificate names the requested host.
    VerifyFull,
}

const MODES: [(&str, Mode); 6] = [
    ("disable", Mode::Disable),
    ("allow", Mode::Allow),
    ("prefer", Mode::Prefer),
    ("require", Mode::Require),
    ("verify-ca", Mode::VerifyCa),
    ("verify-full", Mode::VerifyFull),
];

impl Mode {
    fn ways(self) -> &'static [Way] {
        match self {
            Mode::Disable => &[Way::Plain],
            Mode::Allow => &[Way::Plain, Way::Encrypted],
            Mode::Prefer => &[Way::EncryptedIfOffered, Way::Plain],
            Mode::Require | Mode::VerifyCa | Mode::VerifyFull => &[Way::Encrypted],
        }
    }
}

/// One way to connect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// Without encryption.
    Plain,
    /// With encryption, unless the server does not offer it.
    EncryptedIfOffered,
    /// With encryption only.
    Encrypted,
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let found = MODES.iter().find(|(_, mode)| mode == self);
        f.write_str(found.map_or("", |(name, _)| name))
    }
}

impl FromStr for Mode {
    type Err = Problem;

    fn from_str(text: &str) -> Result<Mode, Problem> {
        let found = MODES.iter().find(|(name, _)| *name == text);
        found.map(|(_, mode)| *mode).ok_or(Problem::Value("sslmode"))
    }
}

/// libpq's `channel_binding`: whether the password also proves that nobody is in between.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Binding {
    /// Channel binding is not used.
    Disable,
    /// Channel binding is used if the server supports it.
    #[default]
    Prefer,
    /// A server without channel binding is refused.
    Require,
}

impl FromStr for Binding {
    type Err = Problem;

    fn from_str(text: &str) -> Result<Binding, Problem> {
        match text {
            "disable" => Ok(Binding::Disable),
            "prefer" => Ok(Binding::Prefer),
            "require" => Ok(Binding::Require),
            _ => Err(Problem::Value("channel_binding")),
        }
    }
}

/// What is wrong with options.
#[derive(Debug, thiserror::Error)]
pub enum Problem {
    /// A keyword with a value that it cannot have.
    #[error("{0} has no such value")]
    Value(&'static str),
    /// The connection string is malformed.
    #[error("{0}")]
    Connstr(String),
    /// The root certificate is missing, so the server's certificate cannot be checked.
    #[error("there is no root certificate \"{}\", which sslmode={mode} needs", root.display())]
    NoRoot {
        /// The path that was tried.
        root: PathBuf,
        /// The mode that needs the root certificate.
        mode: Mode,
    },
    /// Anybody can get a certificate from a public authority, so only the host name proves something.
    #[error("sslmode={0} is too weak for sslrootcert=system; use sslmode=verify-full")]
    WeakForSystem(Mode),
    /// A file that is there and cannot be used.
    #[error("could not read \"{}\": {reason}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// The certificate and the key of the client do not fit, or are of an unknown kind.
    #[error("the client's certificate cannot be used: {0}")]
    Client(rustls::Error),
    /// A host name that no certificate can name.
    #[error("\"{0}\" is no name that a certificate could have")]
    Host(String),
}

impl Problem {
    fn file(path: &Path, reason: &dyn fmt::Display) -> Problem {
        Problem::File { path: path.to_owned(), reason: reason.to_string() }
    }
}

/// What a connection string says of encryption. What it leaves open is `None`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Options {
    /// `sslmode`.
    pub mode: Option<Mode>,
    /// `sslrootcert`: the authorities that are trusted.
    pub root: Option<PathBuf>,
    /// `sslcrl`: the authorities' revocation lists; by default `root.crl` beside a `root.crt`.
    pub revocations: Option<PathBuf>,
    /// `sslcert`: the client's certificate.
    pub certificate: Option<PathBuf>,
    /// `sslkey`: its key.
    pub key: Option<PathBuf>,
    /// `channel_binding`.
    pub binding: Option<Binding>,
}

impl Options {
    /// Extracts the TLS options from a connection string, and returns the rest with them.
    pub fn take_out(connstr: &str) -> Result<(String, Options), Problem> {
        let (rest, values) = conninfo::take_out(connstr, &KEYWORDS).map_err(Problem::Connstr)?;
        let mut options = Options::default();
        for (keyword, value) in values {
            options.set(&keyword, &value)?;
        }
        Ok((rest, options))
    }

    /// Sets a keyword; an empty value unsets it. Unknown keywords are ignored.
    pub fn set(&mut self, keyword: &str, value: &str) -> Result<(), Problem> {
        let path = || (!value.is_empty()).then(|| PathBuf::from(value));
        match keyword {
            "sslmode" => self.mode = (!value.is_empty()).then(|| value.parse()).transpose()?,
            "sslrootcert" => self.root = path(),
            "sslcrl" => self.revocations = path(),
            "sslcert" => self.certificate = path(),
            "sslkey" => self.key = path(),
            "channel_binding" => {
                self.binding = (!value.is_empty()).then(|| value.parse()).transpose()?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Fills the unset options from `more`.
    pub fn fill(&mut self, more: &Options) {
        self.mode = self.mode.or(more.mode);
        self.binding = self.binding.or(more.binding);
        for (own, more) in [
            (&mut self.root, &more.root),
            (&mut self.revocations, &more.revocations),
            (&mut self.certificate, &more.certificate),
            (&mut self.key, &more.key),
        ] {
            if own.is_none() {
                own.clone_from(more);
            }
        }
    }

    /// Adds the files that libpq looks for in a user's folder `.postgresql`.
    pub fn fill_from_folder(&mut self, folder: &Path) {
        let (certificate, revocations) = (folder.join("postgresql.crt"), folder.join("root.crl"));
        self.fill(&Options {
            root: Some(folder.join("root.crt")),
            revocations: revocations.exists().then_some(revocations),
            key: Some(folder.join("postgresql.key")),
            certificate: certificate.exists().then_some(certificate),
            ..Options::default()
        });
    }

    /// The options as they are written in a connection string, each with a space in front.
    pub fn conninfo(&self) -> String {
        let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
        let binding = self.binding.map(|binding| match binding {
            Binding::Disable => "disable".to_owned(),
            Binding::Prefer => "prefer".to_owned(),
            Binding::Require => "require".to_owned(),
        });
        let values = [
            self.chosen_mode().map(|mode| mode.to_string()),
            // libpq before version 16 takes "system" for the name of a file.
            path(&self.root_file()),
            path(&self.revocations),
            path(&self.certificate),
            path(&self.key),
            binding,
        ];
        let written = KEYWORDS.iter().zip(values);
        let written = written.filter_map(|(keyword, value)| Some((keyword, value?)));
        written.map(|(name, value)| format!(" {name}={}", conninfo::quoted(&value))).collect()
    }

    /// `sslmode`, or its default.
    pub fn mode(&self) -> Mode {
        self.chosen_mode().unwrap_or_default()
    }

    /// `sslmode`, or the `verify-full` that `sslrootcert=system` implies.
    pub fn chosen_mode(&self) -> Option<Mode> {
        self.mode.or(self.trusts_system().then_some(Mode::VerifyFull))
    }

    /// The ways to connect, in the order in which to try them. Clear text may follow encryption only if the server has
    /// refused the login, never because the handshake has failed: libpq speaks more versions of TLS than we do, and
    /// might have encrypted the connection.
    pub fn ways(&self) -> Result<&'static [Way], Problem> {
        match self.mode() {
            mode if self.trusts_system() && mode != Mode::VerifyFull => {
                Err(Problem::WeakForSystem(mode))
            }
            mode => Ok(mode.ways()),
        }
    }

    fn trusts_system(&self) -> bool {
        self.root.as_deref() == Some(Path::new(SYSTEM))
    }

    fn root_file(&self) -> Option<PathBuf> {
        if !self.trusts_system() {
            return self.root.clone();
        }
        let installed = SYSTEM_BUNDLES.into_iter().find(|path| Path::new(path).exists());
        let bundle = installed.unwrap_or(SYSTEM_BUNDLES[0]);
        Some(std::env::var_os("SSL_CERT_FILE").map_or_else(|| bundle.into(), PathBuf::from))
    }

    /// `channel_binding`, or its default.
    pub fn binding(&self) -> Binding {
        self.binding.unwrap_or_default()
    }

    /// Builds the client's configuration, reading the files that the options name.
    pub fn client(&self) -> Result<Arc<ClientConfig>, Problem> {
        let provider = Arc::new(default_provider());
        let verifier = Verifier::new(self.trust()?, &provider).map_err(|error| {
            Problem::file(self.root.as_deref().unwrap_or(Path::new("")), &error)
        })?;
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(Problem::Client)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut client = match (&self.certificate, &self.key) {
            (Some(certificate), Some(key)) => {
                let own = SingleCertAndKey::from(certified_key(certificate, key, &provider)?);
                builder.with_client_cert_resolver(Arc::new(own))
            }
            _ => builder.with_no_client_auth(),
        };
        // Servers give no tickets that another connection could begin with.
        client.resumption = rustls::client::Resumption::disabled();
        client.enable_secret_extraction = true;
        Ok(Arc::new(client))
    }

    /// As in libpq, a root certificate that exists is used even if the mode does not demand it.
    /// The exception is `prefer`: there libpq answers a certificate that it cannot verify by
    /// connecting in clear text, and unverified encryption is better than that.
    fn trust(&self) -> Result<Option<Trust>, Problem> {
        let mode = self.mode();
        let demands = matches!(mode, Mode::VerifyCa | Mode::VerifyFull);
        let root = self.root_file().unwrap_or_default();
        if mode == Mode::Prefer || !root.exists() {
            return if demands { Err(Problem::NoRoot { root, mode }) } else { Ok(None) };
        }
        let roots = pem_objects(&root)?;
        if roots.is_empty() {
            return Err(Problem::file(&root, &"it has no certificate"));
        }
        let beside = root.ends_with("root.crt").then(|| root.with_extension("crl"));
        let revocations = match self.revocations.clone().or(beside).filter(|it| it.exists()) {
            Some(path) => revocation_lists(&path)?,
            None => Vec::new(),
        };
        Ok(Some(Trust { roots, revocations, names_host: mode == Mode::VerifyFull }))
    }
}

fn pem_objects<T: PemObject>(path: &Path) -> Result<Vec<T>, Problem> {
    let found = T::pem_file_iter(path).and_then(Iterator::collect);
    found.map_err(|error| Problem::file(path, &error))
}

fn revocation_lists(path: &Path) -> Result<Vec<CertificateRevocationListDer<'static>>, Problem> {
    let lists = pem_objects(path)?;
    if lists.is_empty() || lists.iter().any(|list| read_list(list).is_none()) {
        return Err(Problem::file(path, &"it is not a certificate revocation list in PEM format"));
    }
    Ok(lists)
}

/// The client's certificate with its key. They are compared here because rustls would refuse a
/// certificate of X.509 version 1 when it compares them.
pub(crate) fn certified_key(
    certificate: &Path,
    key: &Path,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, Problem> {
    let chain = pem_objects(certificate)?;
    let key = PrivateKeyDer::from_pem_file(key).map_err(|error| Problem::file(key, &error))?;
    let key = provider.key_provider.load_private_key(key).map_err(Problem::Client)?;
    let own = chain.first().and_then(read);
    let own = own.ok_or_else(|| Problem::file(certificate, &"it has no certificate"))?;
    if key.public_key().is_some_and(|public| public.as_ref() != own.public_key().raw) {
        return Err(Problem::Client(rustls::InconsistentKeys::KeyMismatch.into()));
    }
    Ok(CertifiedKey::new(chain, key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_taken_out_filled_and_written() {
        let (rest, mut options) =
            Options::take_out("host=x sslmode=verify-ca sslrootcert='a b'").unwrap();
        assert_eq!(rest, "host=x");
        options.fill(&Options::take_out("sslmode=disable channel_binding=require").unwrap().1);
        assert_eq!((options.mode(), options.binding()), (Mode::VerifyCa, Binding::Require));
        assert_eq!(
            options.conninfo(),
            " sslmode=verify-ca sslrootcert='a b' channel_binding=require"
        );
        assert!(Options::take_out("sslmode=no").is_err());
        assert_eq!(Options::take_out("sslmode=''").unwrap().1, Options::default());
    }

    #[test]
    fn the_authorities_of_the_system_need_verify_full() {
        let options = |written: &str| Options::take_out(written).unwrap().1;
        let system = options("sslrootcert=system");
        assert_eq!(system.ways().unwrap(), [Way::Encrypted]);
        assert!(system.conninfo().starts_with(" sslmode=verify-full sslrootcert=/"));
        for weak in ["disable", "prefer", "require", "verify-ca"] {
            let refused = options(&format!("sslrootcert=system sslmode={weak}")).ways();
            assert!(matches!(refused, Err(Problem::WeakForSystem(_))), "{weak}");
        }
    }

    #[test]
    fn only_those_that_demand_it_need_a_root() {
        let client = |written: &str| Options::take_out(written).unwrap().1.client();
        assert!(client("sslmode=require sslrootcert=/none").is_ok());
        let missing = client("sslmode=verify-full sslrootcert=/none").unwrap_err();
        assert_eq!(
            missing.to_string(),
            "there is no root certificate \"/none\", which sslmode=verify-full needs"
        );
    }
}
