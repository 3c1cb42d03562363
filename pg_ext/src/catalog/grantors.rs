//! The grantors of privileges. The copy of an object gets all privileges from its owner first; a last attachment then
//! sets the grantors, or `REVOKE … CASCADE` would miss what was passed on.

use cluster::ddl::ObjectAddress;
use pg::Report;
use pgrx::prelude::*;

use super::objects::{addresses, query_json_array, relation_address, with_portable_printing};
use super::user_switch::ActingAs;

/// The prefix of attachments that set grantors. No other attachment has it, whatever names users have chosen.
const BEGINNING: &str = "DO /* grantors */ ";

/// The attachments that set grantors, each with its object. Most objects need none.
pub fn grantors_of(objects: &[ObjectAddress]) -> Result<Vec<(ObjectAddress, String)>, Report> {
    let blocks: Vec<(u32, u32, String)> =
        query_json_array(include_str!("grantors.sql"), &addresses(objects))?;
    let attachment = |(catalog, id, block)| ((catalog, id), format!("{BEGINNING}{block}"));
    Ok(blocks.into_iter().map(attachment).collect())
}

/// The attachments that set the grantors of tables and sequences.
pub fn grantors_of_relations(rels: &[pg_sys::Oid]) -> Result<Vec<String>, Report> {
    let objects: Vec<_> = rels.iter().copied().map(relation_address).collect();
    let found = with_portable_printing(|| grantors_of(&objects))?;
    Ok(found.into_iter().map(|(_, attachment)| attachment).collect())
}

/// Whether an attachment sets grantors.
pub fn sets_grantors(attachment: &str) -> bool {
    attachment.starts_with(BEGINNING)
}

/// Runs any attachment on this node. Only the owner of the catalogues may set grantors.
pub fn run_attachment(attachment: &str) -> Result<(), Report> {
    let _acting = sets_grantors(attachment).then(ActingAs::owner_of_the_catalogs);
    Ok(Spi::run(attachment)?)
}
