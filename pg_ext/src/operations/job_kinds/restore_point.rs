//! A restore point of all nodes, under a name of its own for each try.

use pg::rows::Required;
use pg::{Report, query, transaction};
use pgrx::prelude::*;

use crate::jobs::driver::JobDriver;
use crate::jobs::kind::{Kind, Next};
use crate::operations::restore_point;

/// The job that creates a restore point. Its saved state is the point's name.
pub struct CreateRestorePoint;

impl Kind for CreateRestorePoint {
    fn step(&self, driving: &mut JobDriver) -> Result<Next, Report> {
        let name = transaction::in_transaction(|| {
            let name = query::get_one::<String>(
                "SELECT to_char(clock_timestamp() AT TIME ZONE 'UTC', '\"shardman_\"YYYY-MM-DD\"T\"HH24:MI:SS\"Z\"')",
                &[],
            )?;
            name.required("the name of the restore point")
        })?;
        // Recovery stops at the first record of a name, whatever became of the rest.
        driving.save(&name)?;
        match transaction::in_transaction(|| restore_point::create(&name)) {
            Ok(()) => Ok(Next::Finished(String::new())),
            // It is tried again under another name.
            Err(report) if report.code == PgSqlErrorCode::ERRCODE_OBJECT_IN_USE => {
                Err(report.code(PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE))
            }
            Err(report) => Err(report),
        }
    }
}
