//! Making a table of one node a sharded one: pg_shardman's `create_hash_partitions()`.

use cluster::NodeId;
use pg::{Report, transaction};
use pgrx::prelude::*;

use crate::catalog::ActingAs;
use crate::ddl::common::placement::NewPartitionsHere;
use crate::jobs::driver::JobDriver;
use crate::jobs::kind::{Kind, Next};
use crate::jobs::{RunningTask, role_of};

const DISTRIBUTE: &str = "distribute";

/// The job that shards an ordinary table of `node`.
pub struct DistributeTable {
    pub node: NodeId,
    /// The table's name, qualified and quoted.
    pub relation: String,
    pub columns: String,
    pub num_parts: Option<i32>,
    /// Whether all partitions begin on that node.
    pub stays: bool,
}

impl DistributeTable {
    fn is_done(&self) -> Result<bool, Report> {
        let is_sharded = Spi::get_one_with_args::<bool>(
            "SELECT EXISTS (SELECT FROM shardman.sharded_table WHERE rel OPERATOR(pg_catalog.=) pg_catalog.to_regclass($1))",
            &[self.relation.as_str().into()],
        )?;
        Ok(is_sharded == Some(true))
    }
}

impl Kind for DistributeTable {
    fn step(&self, driving: &mut JobDriver) -> Result<Next, Report> {
        driving.run_tasks([(self.node, DISTRIBUTE.to_owned())].into())?;
        let is_reported = driving.job().tasks.values().all(|task| task.status.is_over());
        if !is_reported && !transaction::in_transaction(|| self.is_done())? {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                format!("node {}, which has table {}, was removed", self.node, self.relation),
            )
            .hint("Create and load the table on a node of the cluster, and distribute it there."));
        }
        Ok(Next::Finished(String::new()))
    }

    fn task(&self, tasking: &RunningTask) -> Result<String, Report> {
        if tasking.what != DISTRIBUTE {
            return Err(tasking.unknown());
        }
        let DistributeTable { relation, columns, num_parts, stays, .. } = self;
        transaction::in_transaction(|| {
            // An attempt whose report was lost may have done the work.
            if !self.is_done()? {
                let _here = stays.then(NewPartitionsHere::begin);
                // Constraints and generated columns call functions of the owner: nothing of theirs
                // may wait for the commit.
                let _acting = ActingAs::restricted(role_of(&tasking.job.owner)?);
                Spi::run_with_args(
                    "SELECT shardman.distribute_table($1::pg_catalog.regclass, $2, $3)",
                    &[relation.as_str().into(), columns.as_str().into(), (*num_parts).into()],
                )?;
            }
            Ok("distributed".to_owned())
        })
    }
}
