//! This node's copy of the cluster's catalogues: reading and writing them.

pub mod constraints;
pub mod database;
pub mod distributed_functions;
pub mod distribution_key;
pub mod enum_keys;
pub mod event_triggers;
pub mod generated;
pub mod grantors;
mod implied_operators;
pub mod key_types;
pub mod objects;
pub mod oids;
pub mod own_work;
pub mod partition_for_value;
mod printable;
pub mod printed;
pub mod queries;
pub mod ranges;
pub mod registry;
pub mod relation;
pub mod replica_levels;
mod sequences;
mod sharded_tables;
mod stored_types;
mod table_definition;
pub mod table_readers;
pub mod tablespaces;
pub mod used_objects;
mod user_switch;
pub mod value_hash;

pub use printable::{
    check_printable, check_printable_indexes, check_printable_object, check_printable_table,
    check_printable_views, check_quoted_oids,
};
pub use registry::{
    ManagedSequence, Member, Registry, ReplicatedTable, ShardedTable, forget_registry,
    forget_shard_map, init, is_installed, last_move_if_known, loaded_registry, note_written,
    registry,
};
pub use relation::{catalog, find_catalog};
pub use sequences::{
    definition_of_sequence, forget_dropped_sequences, future_definition_of_sequence,
    new_sequence_id, owned_sequences, register_new, register_sequence, restart_sequence,
    sequence_with_id, standalone_sequences, unregister_sequence,
};
pub use sharded_tables::{
    last_table_id, move_partition, next_table_id, note_changed_placement, note_changed_tables,
    note_shape, note_table_id, register_replicated, register_table, unregister_table,
};
pub use stored_types::tables_storing;
pub use table_definition::{
    check_literals, definition_of, definition_of_replicated, read_definition,
};
pub use user_switch::ActingAs;
