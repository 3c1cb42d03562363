//! The SQL-callable functions of zones.

use cluster::NodeId;
use cluster::metadata::{LogVersion, MetadataCommand, StandbyCommand};
use pg::functions::not_null;
use pg::session::not_in_a_block;
use pg::{OrRaise, Report};
use pgrx::prelude::*;

use crate::node::{log_client, serving};

/// The longest name of a zone, in bytes, as for an identifier.
const LONGEST_NAME: usize = 63;

#[pg_extern(sql = false)]
fn set_zone(node: Option<i32>, zone: Option<String>, standby: Option<bool>) {
    set(node, zone, standby).or_raise();
}

#[pg_extern(sql = false)]
fn list_zones() -> TableIterator<
    'static,
    (name!(node_id, i32), name!(zone, Option<String>), name!(standby_zone, Option<String>)),
> {
    let metadata = log_client::local_metadata().or_raise();
    let zones = metadata.nodes().map(|node| {
        let of_standby = metadata.standby_of(node.id).and_then(|standby| standby.zone.clone());
        (node.id.0 as i32, metadata.zones().of(node.id).map(str::to_owned), of_standby)
    });
    TableIterator::new(zones.collect::<Vec<_>>())
}

fn set(node: Option<i32>, zone: Option<String>, standby: Option<bool>) -> Result<(), Report> {
    not_in_a_block("shardman.set_zone()")?;
    serving::needs_version(LogVersion(3), "a zone")?;
    let node = NodeId::from_argument(not_null(node, "node")?);
    if zone.as_ref().is_some_and(|zone| zone.is_empty() || zone.len() > LONGEST_NAME) {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
            format!("the name of a zone must have 1 to {LONGEST_NAME} bytes"),
        )
        .hint("NULL takes a server out of its zone."));
    }
    log_client::propose_visibly(match not_null(standby, "standby")? {
        true => MetadataCommand::Standby { node, command: StandbyCommand::SetZone { zone } },
        false => MetadataCommand::SetZone { node, zone },
    })
}
