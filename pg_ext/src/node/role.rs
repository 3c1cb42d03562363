//! The node role's password: the cluster's credential.

use std::ffi::CString;

use cluster::Credential;
use cluster::identifier::quote_identifier;
use pg::{Report, compat};
use pgrx::prelude::*;

use crate::catalog::ActingAs;
use crate::catalog::own_work::OwnWork;
use crate::settings;

/// Random bytes from the system's generator, in hexadecimal.
pub fn random_hex<const BYTES: usize>() -> Result<String, Report> {
    Ok(pg::random::bytes::<BYTES>()?.iter().map(|byte| format!("{byte:02x}")).collect())
}

/// Lets node sessions log in with the credential, as a SCRAM verifier.
///
/// It has one iteration. More would make passwords that people choose harder to guess,
/// and cost each connecting backend CPU time; the credential is 32 random bytes.
pub fn set_credential(credential: &Credential) -> Result<(), Report> {
    let password = CString::new(credential.0.as_str()).map_err(|error| {
        Report::new(PgSqlErrorCode::ERRCODE_INVALID_PASSWORD, "the credential is malformed")
            .detail(error.to_string())
    })?;
    let verifier = compat::scram_verifier(&password, &pg::random::bytes::<16>()?, 1);
    let verifier = pgrx::spi::quote_literal(&verifier);
    let _acting = ActingAs::owner_of_the_catalogs();
    let _own_work = OwnWork::begin();
    Spi::run(&format!("ALTER ROLE shardman_node PASSWORD {verifier}"))?;
    grant_connect_to_nodes()
}

/// Grants CONNECT to the node role itself, whatever privileges PUBLIC has.
pub fn grant_connect_to_nodes() -> Result<(), Report> {
    let database = quote_identifier(&settings::database());
    let _acting = ActingAs::owner_of_the_catalogs();
    let _own_work = OwnWork::begin();
    Ok(Spi::run(&format!("GRANT CONNECT ON DATABASE {database} TO shardman_node"))?)
}
