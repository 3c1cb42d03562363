//! Managed DDL: what a user's statement about sharded tables does on every
//! node, and what is refused.
//!
//! A statement runs in three steps: `before` (checks, DDL lock, a rewritten
//! copy), PostgreSQL's own execution here, `Finish` (leaves, registration, and
//! the same on all other nodes inside the user's transaction).

mod add_serial;
mod align;
mod alter_table;
mod aside;
mod before;
mod broadcast;
mod carry;
mod concurrently;
mod conversion;
mod copy_out;
mod create_index;
mod create_table;
mod created_leaf;
mod deferral;
mod dependents;
mod distribute;
mod drop;
mod event_triggers;
mod fences;
mod flip;
mod foreign_keys;
mod generated;
mod guards;
mod hide;
mod index_jobs;
mod keep_off;
mod key_expression;
mod key_types;
mod keyless;
mod large_objects;
mod leaves;
mod locked_views;
mod maintenance;
mod major_upgrade;
mod managed_role;
mod meaning;
mod missed_locks;
mod named_together;
mod needed;
mod next_layout;
mod node_local;
mod node_query;
mod node_role;
mod one_node;
mod one_value;
mod only;
mod overloads;
mod own_extension;
mod own_work;
mod partition_key;
mod printed;
mod publications;
mod reach;
mod receive;
mod recheck;
mod redistribute;
mod repair;
mod requested;
mod restoring;
mod role_password;
mod row_dependence;
mod row_triggers;
mod same_value;
mod schema_elements;
mod schema_rights;
mod sequence_options;
mod sequences;
mod session_user;
mod shadowed;
mod step;
mod storage;
mod subscriptions;
mod switched;
mod table_kind;
mod tablespace;
mod target;
mod truncate;
mod typed_tables;
mod unique_keys;
mod used_objects;

pub use crate::schema_change::lock_ddl;
pub use add_serial::is_serial;
pub use before::before_utility;
pub use broadcast::{is_broadcasting, rows_here};
pub use conversion::{Change, convert_together, put_aside, replace_old, storage_of};
pub use deferral::{check_deferred, defer_constraints};
pub use dependents::{
    check_on_other_nodes, hold_definitions, hold_schema, refuse as refuse_dependents,
    refuse_on_other_nodes,
};
pub use distribute::check_session;
pub use event_triggers::EventTriggers;
pub use fences::{is_leaf_schema, is_off_limits, leaf_by_hand, relation_of, table_of_index};
pub use flip::Flip;
pub use foreign_keys::{
    enforce, enforce_from_now_on, fence_referenced, refuse_reference_from_outside, set_validated,
};
pub use generated::run_generated;
pub use keep_off::{keep_off, tentatively};
pub use key_expression::type_of as type_of_key_expression;
pub use key_types::check_key_type;
pub use keyless::{key_columns, possible_columns};
pub use large_objects::{after_large_object, explain_missing_large_object};
pub use leaves::{attach, create_from_definition};
pub use major_upgrade::is_going_on as is_major_upgrade;
pub use meaning::{search_path, set as set_setting, with_settings};
pub use missed_locks::check_missed_locks;
pub use needed::{
    ForNewcomer, always, check_field_change, grantors_of_relations, is_about_one_of, needed_for,
    note_everywhere, objects_everywhere, provide_elsewhere, read_objects, schema_everywhere,
};
pub use one_value::Values;
pub use own_work::OwnWork;
pub use partition_key::{check_partition_key, check_range_type};
pub use printed::as_printed;
pub use reach::{Reach, before_drop, enter};
pub use recheck::{changed_concurrently, recheck_after_wait};
pub use redistribute::{ForeignKey, Online, is_redistributing, try_online, watch_here};
pub use requested::without_ours;
pub use row_triggers::RowTriggers;
pub use schema_rights::SchemaRights;
pub use sequence_options::share_used as share_used_sequences;
pub use sequences::{
    forget_dropped as forget_dropped_sequences, register_owned as register_owned_sequences,
    unregister_owned as unregister_owned_sequences,
};
pub use step::{Finish, Received, Step};
pub use subscriptions::refuse_subscribed;
pub use switched::{note_switch, note_switch_here};
pub use table_kind::{REPLICATED, is_upgraded, needs_upgrade};
pub use tablespace::clause_of as tablespace_clause;
pub use tablespace::{common_tablespace_of, is_on_every_node};
pub use truncate::before_truncate_trigger;
