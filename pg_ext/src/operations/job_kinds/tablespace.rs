//! CREATE and DROP TABLESPACE on every node.

use cluster::NodeId;
use cluster::identifier::quote_identifier;
use pg::{Report, query, strings, transaction};
use pgrx::prelude::*;
use pgrx::spi::quote_literal;
use serde::{Deserialize, Serialize};

use crate::jobs::driver::JobDriver;
use crate::jobs::kind::{Kind, Next};
use crate::jobs::{RunningTask, top_level};

/// The placeholder for the node's id in a tablespace's location.
pub const NODE: &str = "{rgid}";

const CHECK: &str = "check";
const CREATE: &str = "create";
const DROP: &str = "drop";

/// The job that creates a tablespace on every node, or on none.
pub struct CreateTablespace {
    pub name: String,
    pub owner: String,
    pub location: String,
    pub options: Vec<String>,
}

/// The job's saved state.
#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum State {
    /// The nodes check that the name is free, so that a tablespace found later is the job's.
    #[default]
    Checking,
    /// The nodes create the tablespace.
    Creating,
}

impl Kind for CreateTablespace {
    fn step(&self, driving: &mut JobDriver) -> Result<Next, Report> {
        if driving.state::<State>()? == State::Checking {
            driving.run_on_members(CHECK)?;
            driving.save(&State::Creating)?;
            return Ok(Next::Again);
        }
        driving.run_on_members(CREATE)?;
        Ok(Next::Finished(String::new()))
    }

    fn clean_up(&self, driving: &mut JobDriver) -> Result<Next, Report> {
        if driving.state::<State>()? == State::Creating {
            driving.run_everywhere(DROP)?;
        }
        Ok(Next::Finished(String::new()))
    }

    fn task(&self, tasking: &RunningTask) -> Result<String, Report> {
        let location = self.location_on(tasking.me);
        let found = location_of(&self.name)?;
        match tasking.what.as_str() {
            CHECK if found.is_some() => Err(Report::new(
                PgSqlErrorCode::ERRCODE_DUPLICATE_OBJECT,
                format!("tablespace \"{}\" already exists", self.name),
            )),
            CHECK => Ok("name is free".to_owned()),
            // An attempt whose report was lost has created it.
            CREATE if found.as_ref() == Some(&location) => Ok(location),
            CREATE => {
                let options = match self.options.as_slice() {
                    [] => String::new(),
                    options => format!(" WITH ({})", options.join(", ")),
                };
                top_level::run(&format!(
                    "CREATE TABLESPACE {} OWNER {} LOCATION {}{options}",
                    quote_identifier(&self.name),
                    quote_identifier(&self.owner),
                    quote_literal(&location),
                ))?;
                Ok(location)
            }
            // A tablespace of that name in another location is not the job's.
            DROP if found.as_ref() == Some(&location) => drop_tablespace(&self.name),
            DROP => Ok(String::new()),
            _ => Err(tasking.unknown()),
        }
    }
}

impl CreateTablespace {
    /// The tablespace's location on `node`, in the canonical form that PostgreSQL stores.
    #[allow(unsafe_code)]
    fn location_on(&self, node: NodeId) -> String {
        let mut path = format!("{}\0", self.location.replace(NODE, &node.to_string())).into_bytes();
        // SAFETY: the path is a C string, which the function shortens in place.
        unsafe {
            pg_sys::canonicalize_path(path.as_mut_ptr().cast());
            strings::text_of(path.as_mut_ptr().cast())
        }
    }
}

/// The job that drops a managed tablespace on every node.
pub struct DropTablespace {
    pub name: String,
}

impl Kind for DropTablespace {
    fn step(&self, driving: &mut JobDriver) -> Result<Next, Report> {
        driving.run_on_members(DROP)?;
        Ok(Next::Finished(String::new()))
    }

    fn task(&self, tasking: &RunningTask) -> Result<String, Report> {
        if tasking.what != DROP {
            return Err(tasking.unknown());
        }
        // Gone already: dropped by an attempt that could not say so, or by hand;
        // a node that joined later never had it.
        if location_of(&self.name)?.is_none() {
            return Ok("does not exist".to_owned());
        }
        drop_tablespace(&self.name)
    }
}

fn drop_tablespace(name: &str) -> Result<String, Report> {
    top_level::run(&format!("DROP TABLESPACE {}", quote_identifier(name)))?;
    Ok("dropped".to_owned())
}

/// Where this node's tablespace of that name is.
fn location_of(name: &str) -> Result<Option<String>, Report> {
    transaction::in_transaction(|| {
        query::get_one::<String>(
            "SELECT (SELECT pg_tablespace_location(oid) FROM pg_tablespace WHERE spcname = $1::name)",
            &[name.into()],
        )
    })
}
