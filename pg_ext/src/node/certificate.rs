//! The certificate that this server shows to its clients.

use std::path::PathBuf;

use pg::{OrRaise, Report, guc};
use pgrx::prelude::*;
use x509_parser::pem::Pem;

/// When this server's certificate expires, in seconds since 1970; null without TLS.
#[pg_extern(sql = false)]
fn certificate_end() -> Option<i64> {
    if guc::value_of(c"ssl") != "on" {
        return None;
    }
    let data_directory = PathBuf::from(guc::value_of(c"data_directory"));
    let path = data_directory.join(guc::value_of(c"ssl_cert_file"));
    let unreadable = |detail: String| {
        let code = PgSqlErrorCode::ERRCODE_CONFIG_FILE_ERROR;
        let message = format!("could not read the certificate \"{}\"", path.display());
        Report::new(code, message)
            .hint("Check that the file contains a certificate and that the server may read it.")
            .detail(detail)
    };
    let text = std::fs::read(&path).map_err(|error| unreadable(error.to_string())).or_raise();
    let end = Pem::iter_from_buffer(&text).next().and_then(|pem| {
        let pem = pem.ok()?;
        Some(pem.parse_x509().ok()?.validity().not_after.timestamp())
    });
    Some(end.ok_or_else(|| unreadable("It is no certificate.".into())).or_raise())
}
