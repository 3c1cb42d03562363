//! One instant of all nodes, marked in the WAL of each: `recovery_target_name` brings them
//! back to it together.

use std::ffi::CString;

use cluster::NodeId;
use pg::session::not_in_a_block;
use pg::{OrRaise, Report};
use pgrx::prelude::*;

use crate::catalog::registry;
use crate::node::identity::my_identity;
use crate::rpc::peers::allowing_ddl;
use crate::rpc::query::RemoteQuery;
use crate::schema_change::{lock_ddl, need_every_member};
use crate::txn::snapshot::take::{Operation, at_one_instant};

/// PostgreSQL's limit for the name of a restore point, in bytes.
const LONGEST_NAME: usize = 63;

#[pg_extern(sql = false)]
fn create_restore_point(name: &str) {
    not_in_a_block("shardman.create_restore_point()").or_raise();
    create(name).or_raise()
}

/// Writes the restore point into this node's WAL, at another node's request.
#[pg_extern(sql = false)]
fn write_restore_point(name: &str) {
    write(&checked(name).or_raise());
}

/// Marks one instant in the WAL of all nodes. After `object_in_use` the name is on some of
/// them, and of no more use.
pub fn create(name: &str) -> Result<(), Report> {
    let local = checked(name)?;
    // Under the DDL lock no schema change is half done, or waiting to be applied.
    lock_ddl()?;
    let (registry, me) = (registry()?, my_identity()?.node_id);
    need_every_member()?;
    let members = registry.members().iter().filter(|member| !member.is_witness);
    let others: Vec<NodeId> = members.map(|member| member.id).filter(|id| *id != me).collect();
    let there = RemoteQuery::call("write_restore_point", &[&name]).text();
    let spoilt = |report: Report| report.code(PgSqlErrorCode::ERRCODE_OBJECT_IN_USE);
    let operation = Operation {
        there: &|all| {
            let sent = all.send(&there).map_err(|error| spoilt(error.into()))?;
            // This must precede the check that the commit gates are still closed.
            write(&local);
            sent.collect().map_err(|error| spoilt(error.into()))
        },
        here: &|| (),
        // Recovery stops at the first record of a name: it is spoilt by now.
        late: PgSqlErrorCode::ERRCODE_OBJECT_IN_USE,
        may_restart: true,
    };
    match allowing_ddl(|| at_one_instant(me, &others, &operation)) {
        Ok(()) => {
            log!("shardman: restore point \"{name}\" is one instant of all nodes");
            Ok(())
        }
        Err(report) if report.code == PgSqlErrorCode::ERRCODE_OBJECT_IN_USE => {
            let message = format!("restore point \"{name}\" is not of one instant");
            Err(Report::new(report.code, message)
                .detail(format!("Reason: {}.", report.message))
                .hint("Do not recover to it. Create one of another name."))
        }
        Err(report) => Err(report),
    }
}

fn checked(name: &str) -> Result<CString, Report> {
    let name = CString::new(name).ok().filter(|name| {
        let length = name.as_bytes().len();
        (1..=LONGEST_NAME).contains(&length)
    });
    name.ok_or_else(|| {
        Report::new(
            PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
            "invalid name of a restore point",
        )
        .detail(format!("It has 1 to {LONGEST_NAME} bytes."))
    })
}

#[allow(unsafe_code)]
fn write(name: &CString) {
    // SAFETY: `name` is a C string within PostgreSQL's limit, and the result is the end of an inserted record.
    unsafe { pg_sys::XLogFlush(pg_sys::XLogRestorePoint(name.as_ptr())) }
}
