//! The cluster's certificate authority, and the certificates that it issues to servers.
//!
//! Each node's folder `shardman` has both `root.crt` and `root.key`, so any node can certify a joining server when
//! others are lost. PostgreSQL reads a server's own certificate from its usual place, the data directory.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, chown};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, bail};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use x509_parser::extensions::GeneralName;
use x509_parser::pem::Pem;
use x509_parser::prelude::X509Certificate;

use crate::exit::Refused;

/// The authority's certificate, with which nodes verify each other, and its key; relative to the data directory.
pub const ROOT: &str = "shardman/root.crt";
pub const ROOT_KEY: &str = "shardman/root.key";
/// PostgreSQL's default paths of a server's certificate and key.
pub const SERVER: &str = "server.crt";
pub const SERVER_KEY: &str = "server.key";

const PEM_END: &str = "-----END CERTIFICATE-----";

const DAY: Duration = Duration::from_secs(86_400);
/// The authority's validity period. It is long because a renewal affects all nodes and clients.
const ROOT_LASTS: Duration = Duration::from_secs(30 * 365 * 86_400);
const LASTS: Duration = Duration::from_secs(3 * 365 * 86_400);
/// A certificate that expires within this time is due for renewal.
pub const SOON: Duration = Duration::from_secs(60 * 86_400);

/// The cluster's authority, whose key certifies servers.
#[derive(Clone, PartialEq, Eq)]
pub struct Authority {
    /// The authority's certificate, followed by those of other authorities that nodes trust.
    pub certificate: String,
    pub key: String,
}

/// A server's certificate with its key, as PEM.
pub struct Issued {
    pub certificate: String,
    pub key: String,
}

impl Authority {
    /// Generates a new authority.
    pub fn draw() -> anyhow::Result<Self> {
        let mut wanted = parameters("shardman cluster", ROOT_LASTS)?;
        wanted.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        wanted.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate()?;
        Ok(Authority { certificate: wanted.self_signed(&key)?.pem(), key: key.serialize_pem() })
    }

    /// Reads the authority from a data directory, if both its certificate and its key are there.
    pub fn read(pgdata: &Path) -> anyhow::Result<Option<Self>> {
        let (certificate, key) = (pgdata.join(ROOT), pgdata.join(ROOT_KEY));
        if !certificate.exists() || !key.exists() {
            return Ok(None);
        }
        Ok(Some(Authority { certificate: read(&certificate)?, key: read(&key)? }))
    }

    /// The authority's own certificate, without those of other trusted authorities.
    pub fn own(&self) -> &str {
        let end =
            self.certificate.find(PEM_END).map_or(self.certificate.len(), |at| at + PEM_END.len());
        &self.certificate[..end]
    }

    /// Adds another trusted authority, from which the administrator has certificates.
    pub fn trust(&mut self, other: &str) -> anyhow::Result<()> {
        check_authority(other)?;
        if !self.certificate.contains(other.trim()) {
            self.certificate.push_str(other);
        }
        Ok(())
    }

    /// Writes the authority's key and certificates into a data directory.
    pub fn write(&self, pgdata: &Path) -> anyhow::Result<()> {
        write_secret(&pgdata.join(ROOT_KEY), &self.key)?;
        write_secret(&pgdata.join(ROOT), &self.certificate)
    }

    /// Certifies the server that is reached as `host`: a name or an address.
    pub fn certify(&self, host: &str) -> anyhow::Result<Issued> {
        let issuer = Issuer::from_ca_cert_pem(&self.certificate, KeyPair::from_pem(&self.key)?)
            .context("could not read the cluster's authority")?;
        let mut wanted = parameters(host, LASTS)?;
        wanted.subject_alt_names = CertificateParams::new(vec![host.to_owned()])
            .with_context(|| format!("\"{host}\" cannot stand in a certificate"))?
            .subject_alt_names;
        wanted.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        wanted.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        wanted.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate()?;
        let certificate = wanted.signed_by(&key, &issuer)?.pem();
        Ok(Issued { certificate, key: key.serialize_pem() })
    }
}

fn parameters(name: &str, lasts: Duration) -> anyhow::Result<CertificateParams> {
    let mut wanted = CertificateParams::new(Vec::new())?;
    wanted.distinguished_name.remove(DnType::CommonName);
    wanted.distinguished_name.push(DnType::CommonName, name);
    // The clocks of other machines may be behind.
    wanted.not_before = (SystemTime::now() - DAY).into();
    wanted.not_after = (SystemTime::now() + lasts).into();
    Ok(wanted)
}

impl Issued {
    /// Writes the key and the certificate. A server that reloads in between finds the old pair or a mismatched one, and
    /// keeps what it has.
    pub fn write(&self, certificate: &Path, key: &Path) -> anyhow::Result<()> {
        write_secret(key, &self.key)?;
        write_secret(certificate, &self.certificate)
    }
}

/// Gives a copy of a node, which is reached elsewhere, a certificate for that host, if its cluster
/// has an authority.
pub fn certify_copy(pgdata: &Path, host: &str) -> anyhow::Result<()> {
    let Some(authority) = Authority::read(pgdata)? else { return Ok(()) };
    let (certificate, key) = (pgdata.join(SERVER), pgdata.join(SERVER_KEY));
    let is_ours =
        certificate.exists() && Certificate::read(&certificate)?.is_issued_by(authority.own())?;
    // A certificate of another authority must be renewed by its owner.
    if is_ours {
        authority.certify(host)?.write(&certificate, &key)?;
    }
    Ok(())
}

/// A parsed certificate.
#[derive(Debug, Clone)]
pub struct Certificate {
    der: Vec<u8>,
    /// The hosts for which the certificate is valid.
    pub hosts: Vec<String>,
    pub issuer: String,
    pub ends: SystemTime,
    pub is_self_signed: bool,
}

impl Certificate {
    /// Reads the first certificate in a file.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        Self::parse(&read(path)?).with_context(|| format!("could not read {}", path.display()))
    }

    /// Parses the first certificate in a PEM text.
    pub fn parse(pem: &str) -> anyhow::Result<Self> {
        let der = first(pem)?;
        let found = parse(&der)?;
        let names = found.subject_alternative_name()?;
        let names = names.iter().flat_map(|names| &names.value.general_names);
        let seconds = u64::try_from(found.validity().not_after.timestamp()).unwrap_or(0);
        Ok(Certificate {
            hosts: names.filter_map(host).collect(),
            issuer: found.issuer().to_string(),
            ends: SystemTime::UNIX_EPOCH + Duration::from_secs(seconds),
            is_self_signed: found.verify_signature(None).is_ok(),
            der,
        })
    }

    /// Whether one of `authorities`, a PEM text, has signed this certificate.
    pub fn is_issued_by(&self, authorities: &str) -> anyhow::Result<bool> {
        let found = parse(&self.der)?;
        for authority in Pem::iter_from_buffer(authorities.as_bytes()) {
            let authority = authority?;
            let key = parse(&authority.contents)?;
            if found.verify_signature(Some(key.public_key())).is_ok() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether the certificate is valid for `host`.
    pub fn names(&self, host: &str) -> bool {
        let wildcard = host.split_once('.').map(|(_, domain)| format!("*.{domain}"));
        let is_meant = |name: &String| {
            name.eq_ignore_ascii_case(host)
                || wildcard.as_ref().is_some_and(|it| name.eq_ignore_ascii_case(it))
        };
        self.hosts.iter().any(is_meant)
    }

    /// Whether the certificate has expired or expires within [`SOON`].
    pub fn ends_soon(&self) -> bool {
        self.ends < SystemTime::now() + SOON
    }

    /// The number of whole days until the certificate expires.
    pub fn days_left(&self) -> u64 {
        let left = self.ends.duration_since(SystemTime::now()).unwrap_or_default();
        left.as_secs() / DAY.as_secs()
    }
}

fn first(pem: &str) -> anyhow::Result<Vec<u8>> {
    let mut all = Pem::iter_from_buffer(pem.as_bytes());
    Ok(all.next().context("there is no certificate")??.contents)
}

fn parse(der: &[u8]) -> anyhow::Result<X509Certificate<'_>> {
    let (_, found) = x509_parser::parse_x509_certificate(der).context("it is no certificate")?;
    Ok(found)
}

fn host(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let four = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            let address = four.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
            Some(address.ok()?.to_string())
        }
        _ => None,
    }
}

fn read(path: &Path) -> anyhow::Result<String> {
    fs::read_to_string(path).with_context(|| format!("could not read {}", path.display()))
}

/// Atomically writes a file that only the owner of its data directory may read.
fn write_secret(path: &Path, text: &str) -> anyhow::Result<()> {
    let write = || {
        let folder = path.parent().unwrap_or(Path::new("."));
        if !folder.exists() {
            fs::DirBuilder::new().mode(0o700).create(folder)?;
            own_alike(folder, folder.parent().unwrap_or(Path::new(".")))?;
        }
        let new = PathBuf::from(format!("{}.new", path.display()));
        if new.exists() {
            fs::remove_file(&new)?;
        }
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&new)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        own_alike(&new, folder)?;
        fs::rename(&new, path)
    };
    let written: std::io::Result<()> = write();
    written.with_context(|| format!("could not write {}", path.display()))
}

/// Gives `path` the owner of `other`, because root may work in another account's directory.
fn own_alike(path: &Path, other: &Path) -> std::io::Result<()> {
    let owner = other.metadata()?;
    if path.metadata()?.uid() == owner.uid() {
        return Ok(());
    }
    chown(path, Some(owner.uid()), Some(owner.gid()))
}

/// Refuses a PEM text whose first certificate is not that of an authority.
fn check_authority(pem: &str) -> anyhow::Result<()> {
    if !parse(&first(pem)?)?.is_ca() {
        bail!(Refused("the certificate is not that of an authority".into()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_server_is_certified_for_its_host_by_one_authority() {
        let (authority, other) = (Authority::draw().unwrap(), Authority::draw().unwrap());
        for host in ["10.0.0.1", "db1.example.com", "::1"] {
            let issued = authority.certify(host).unwrap();
            let found = Certificate::parse(&issued.certificate).unwrap();
            assert!(found.names(host) && !found.names("10.0.0.2"), "{found:?}");
            assert!(found.is_issued_by(&authority.certificate).unwrap());
            assert!(!found.is_issued_by(&other.certificate).unwrap());
            let mut both = other.clone();
            both.trust(&authority.certificate).unwrap();
            both.trust(&authority.certificate).unwrap();
            assert!(found.is_issued_by(&both.certificate).unwrap());
            assert!(!found.is_issued_by(both.own()).unwrap());
            assert_eq!(both.certificate.matches(PEM_END).count(), 2);
            assert!(!found.is_self_signed && !found.ends_soon());
            assert!((1000..1100).contains(&found.days_left()));
        }
        check_authority(&authority.certificate).unwrap();
        let server = authority.certify("x").unwrap().certificate;
        assert_eq!(crate::exit::code_of(&check_authority(&server).unwrap_err()), 4);
    }

    #[test]
    fn keys_are_for_their_owner_alone() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::draw().unwrap();
        assert!(Authority::read(dir.path()).unwrap().is_none());
        authority.write(dir.path()).unwrap();
        assert!(Authority::read(dir.path()).unwrap().is_some_and(|found| found == authority));
        let mode = fs::metadata(dir.path().join(ROOT_KEY)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn a_copy_gets_a_certificate_for_its_own_host() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::draw().unwrap();
        let (certificate, key) = (dir.path().join(SERVER), dir.path().join(SERVER_KEY));
        authority.certify("first").unwrap().write(&certificate, &key).unwrap();
        certify_copy(dir.path(), "second").unwrap();
        assert!(Certificate::read(&certificate).unwrap().names("first"), "there is no authority");
        authority.write(dir.path()).unwrap();
        certify_copy(dir.path(), "second").unwrap();
        assert!(Certificate::read(&certificate).unwrap().names("second"));
        let other = Authority::draw().unwrap().certify("bought").unwrap();
        other.write(&certificate, &key).unwrap();
        certify_copy(dir.path(), "second").unwrap();
        assert!(Certificate::read(&certificate).unwrap().names("bought"));
    }
}
