//! What the kinds of statements share: the decision of the utility hook, finding the target, and checks.

pub mod align;
pub mod broadcast_state;
pub mod conversion;
pub mod create_partitions;
pub mod dependents;
pub mod detach;
pub mod distributed_schemas;
pub mod drop_permit;
pub mod in_use;
pub mod key_expression;
pub mod keyless;
pub mod next_layout;
pub mod only;
pub mod options;
pub mod partition_guard;
pub mod partition_key;
pub mod placement;
pub mod range_limits;
pub mod recheck;
pub mod statement_settings;
pub mod step;
pub mod stored_names;
pub mod table_kind;
pub mod target;
pub mod typed_tables;
pub mod unique_keys;
