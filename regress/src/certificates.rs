//! An authority of a test's own, and the certificates of its servers.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

/// Signs certificates.
pub struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    /// One that nobody knows yet.
    pub fn new() -> anyhow::Result<Authority> {
        let mut own = CertificateParams::new([])?;
        own.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        // OpenSSL takes a certificate that has the name of its issuer for a self-signed one.
        own.distinguished_name.push(DnType::CommonName, "authority");
        Ok(Authority(CertifiedIssuer::self_signed(own, KeyPair::generate()?)?))
    }

    /// Its own certificate, as the file that clients trust.
    pub fn certificate(&self) -> String {
        self.0.pem()
    }

    /// Gives the server of a data directory a certificate for a host name or an address.
    pub fn certify(&self, data_directory: &Path, host: &str) -> anyhow::Result<()> {
        let key = KeyPair::generate()?;
        let certificate = CertificateParams::new([host.to_owned()])?.signed_by(&key, &self.0)?;
        write(data_directory, "server.crt", &certificate.pem())?;
        write(data_directory, "server.key", &key.serialize_pem())
    }
}

/// Writes a file that belongs to the folder's owner alone.
pub fn write(folder: &Path, name: &str, content: &str) -> anyhow::Result<()> {
    use std::os::unix::fs::MetadataExt;
    let path = folder.join(name);
    fs::write(&path, content)?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
    let owner = fs::metadata(folder)?;
    Ok(chown(&path, Some(owner.uid()), Some(owner.gid()))?)
}
